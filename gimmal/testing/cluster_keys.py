"""The keys and the access file of a `LocalCluster`."""

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from gimmal.errors import InvalidArgument
from gimmal.security.access import Access
from gimmal.security.access_text import with_key
from gimmal.security.key_files import client_key_text, cluster_key_text, write_new
from gimmal.security.key_pairs import ClientKey, ClusterKey, KeyPair, check_name

HTTP_PASSWORD: Final = "gimmal-local-cluster"  # noqa: S105 - for tests on loopback


class ClusterKeys:
    """A key that the nodes share, and clients with keys of their own. `flags` are those of every node."""

    def __init__(self, directory: Path) -> None:
        self.cluster = ClusterKey((KeyPair.create(),))
        self.access_file = directory / "access.toml"
        self._directory = directory
        write_new(directory / "cluster.key", cluster_key_text(self.cluster))
        self.access_file.touch()
        self.flags = [f"--cluster-key-file={directory / 'cluster.key'}", f"--access-file={self.access_file}"]
        write_new(directory / "http.password", HTTP_PASSWORD)
        self.flags.append(f"--http-password-file={directory / 'http.password'}")

    def add(self, name: str, rights: dict[str, Sequence[str] | bool]) -> Path:
        """Make a key for a client, and add it to the access file; return the key file."""
        key = ClientKey(name, KeyPair.create(), self.cluster.publics)
        try:
            check_name(name)
            text = with_key(self.access_file.read_text(encoding="utf-8"), name, key.pair.public, rights)
        except ValueError as reason:
            raise InvalidArgument(f"cannot make a key for client {name!r}: {reason}") from None
        file = self._directory / f"{name}.key"
        write_new(file, client_key_text(key))
        self.replace_access(text)
        return file

    def digest(self) -> str:
        """Return the digest of the access file, which nodes report when they use it."""
        return Access.parse(self.access_file.read_text(encoding="utf-8")).digest

    def replace_access(self, text: str) -> None:
        """Replace the content of the access file at once."""
        changed = self.access_file.with_suffix(".new")
        changed.write_text(text, encoding="utf-8")
        changed.replace(self.access_file)
