"""Decides whether the node of `gimmal.open` creates a cluster, and whether it may do so at once.

A store notes outside of its data directory that it has had a cluster. If that directory is empty later, its data is
missing, so the node waits for `gimmal init` like any other. Without the note, opening the store is the request.

A lone node also waits for an invitation, because it may be a member of a cluster that still runs. Only a cluster with
the key of the store can reach it. So the note names the cluster that was created together with that key. With any other
cluster, or if the note is missing, empty or damaged, the node waits.
"""

from contextlib import suppress

from gimmal.client.local.directory import StoreDirectory


class FirstCluster:
    """The note of one store. Create this object while holding `node.lock`, before a new store gets its files."""

    def __init__(self, directory: StoreDirectory) -> None:
        self._file = directory.cluster_file
        files = directory.config_file, directory.key_file, directory.data_dir
        self._is_new_store = not any(file.exists() for file in files)
        self.has_existed = self._file.exists() and not self._is_new_store

    def matches(self, cluster: bytes) -> bool:
        """Return whether a node has the first cluster, or is about to create it. `cluster` is empty if it has none."""
        if not cluster:
            return self._is_new_store
        with suppress(OSError):
            return self._file.read_bytes() == cluster.hex().encode()
        return False

    def on_serving(self, cluster: bytes) -> None:
        """Note that the store has a cluster. The file is not synced, because the next start writes it again."""
        if cluster and not self.has_existed:
            with suppress(OSError):
                self._file.write_bytes(cluster.hex().encode() if self._is_new_store else b"")

    def forget(self) -> None:
        """Let all later nodes wait: another cluster has sent an invitation, so somebody has given it the key."""
        with suppress(OSError):
            self._file.write_bytes(b"")
