"""The keys that a node accepts, and the rights of their owners.

With the key of the cluster, a client has all rights. Other clients have those of the access file. The node reads the
file again when its content has changed. A file that cannot be used changes nothing.
"""

import logging
import resource
import stat
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from gimmal.errors import ConfigError
from gimmal.node.config import CLUSTER_KEY, NodeConfig
from gimmal.security.access import CLUSTER_CLIENT, Access, Client
from gimmal.security.curve import NODES, SUBSCRIBERS
from gimmal.security.key_files import parse_cluster_key, read_text
from gimmal.security.key_pairs import ClusterKey, encode

logger = logging.getLogger("gimmal.node")

_TEXT_MAX: Final = 300


class AccessControl:
    """The key of the cluster, and the access file if there is one.

    Raises:
        ConfigError: the access file cannot be read, or is invalid.
    """

    def __init__(self, key: ClusterKey, file: Path | None = None) -> None:
        self.key = key
        self._file = file
        self._text = ""
        self._problem = ""
        self._client_by_key: dict[str, Client] = {}
        self._access = Access({})
        self._adopt(read_text(file, "access file") if file is not None else "")

    def _adopt(self, text: str) -> None:
        try:
            self._access = Access.parse(text)
        except ValueError as reason:
            raise ConfigError(f"the access file {self._file} is invalid: {reason}") from None
        self._text = text
        owners = {encode(key): client for client in self._access.clients.values() for key in client.keys}
        self._client_by_key = owners | dict.fromkeys(map(encode, self.key.publics), CLUSTER_CLIENT)

    def reload(self) -> bool:
        """Read the access file again; return whether the rights have changed. Log an error once."""
        if self._file is None:
            return False
        try:
            text = read_text(self._file, "access file")
            if text == self._text:
                self._problem = ""
                return False
            self._adopt(text)
        except ConfigError as reason:
            if str(reason) != self._problem:
                self._problem = str(reason)
                logger.error("access rights unchanged: %s", reason)
            return False
        self._problem = ""
        logger.info("access rights changed: %d clients in %s", len(self._access.clients), self._file)
        return True

    def client_of(self, key: str) -> Client | None:
        """Return the owner of a public key; None if the node does not accept it."""
        return self._client_by_key.get(key)

    def admits(self, key: str, domain: bytes) -> bool:
        """Return whether a connection with this public key may use the socket with this ZAP domain."""
        client = self.client_of(key)
        if client is None:
            return False
        if domain == NODES:
            return client is CLUSTER_CLIENT
        return domain != SUBSCRIBERS or client.may_subscribe_to_all

    def facts(self) -> dict[str, int | str]:
        """Return the part of the node's status that describes its access file."""
        return {"access_digest": self._access.digest, "access_problem": self._problem[:_TEXT_MAX]}


def open_access(config: NodeConfig, environment: Mapping[str, str]) -> AccessControl | None:
    """Return the keys that the node accepts, or None if it needs none.

    Raises:
        ConfigError: a file cannot be read, or is invalid. Or the node has no key, and other machines could reach it.
    """
    file, content = config.cluster_key_file, environment.get(CLUSTER_KEY)
    if file is None and not content:
        if config.access_file is not None:
            raise ConfigError("setting 'access_file' needs the key of the cluster: set 'cluster_key_file' too")
        _check_exposure(config)
        return None
    if file is not None:
        key = parse_cluster_key(read_text(file, "key of the cluster"), str(file))
        if file.stat().st_mode & stat.S_IROTH:
            logger.warning("key of the cluster: every user of this machine can read %s: chmod 600 %s", file, file)
    else:
        key = parse_cluster_key(content or "", CLUSTER_KEY)
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # a core dump would contain the secret and all data
    return AccessControl(key, config.access_file)


def _check_exposure(config: NodeConfig) -> None:
    """Refuse to start a node without a key that other machines can reach, unless the user has decided so."""
    if config.exposed_address is None:
        return
    danger = f"node {config.name} without a key serves every program that reaches {config.exposed_address}"
    if not config.insecure:
        raise ConfigError(
            f"{danger}. Give it a key (gimmal keys new cluster, then --cluster-key-file), or use --insecure if all "
            "programs in this network are trusted"
        )
    logger.warning("%s", danger)
