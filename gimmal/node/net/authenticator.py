"""Authentication: admits a connection by its public key, and loads the accepted keys and their permissions.

With the key of the cluster, a client has all permissions. Other clients have those of the access file. The node reads
both files again when their content has changed. A file that cannot be used changes nothing.
"""

import logging
import stat
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

import zmq

from gimmal.errors import ConfigError
from gimmal.node.config import CLUSTER_KEY, NodeConfig
from gimmal.node.event_log import RateLimit
from gimmal.node.net.sockets import ReceivingSocket
from gimmal.security.access import CLUSTER_CLIENT, Access, Principal
from gimmal.security.curve import NODES, SUBSCRIBERS
from gimmal.security.key_files import parse_cluster_key, read_text
from gimmal.security.key_pairs import ClientKey, ClusterKey, encode, shown
from gimmal.system.endpoints import unmapped
from gimmal.system.posix import resource
from gimmal.types import NodeStatus

logger = logging.getLogger("gimmal.node")

_TEXT_MAX: Final = 300


class AccessControl:
    """The key of the cluster, and the access file if there is one. `key_file` has later versions of the key.

    Raises:
        ConfigError: the access file cannot be read, or is invalid.
    """

    def __init__(self, key: ClusterKey, file: Path | None = None, key_file: Path | None = None) -> None:
        self.key = key
        self._key_file = key_file
        self._key_text: str | None = None  # a content of the key file that is known to give `key`
        self._file = file
        self._text = ""
        self._problem = ""
        self.client_by_key: Mapping[str, Principal] = {}  # replaced, never changed
        self._access = Access({})
        self._adopt(read_text(file, "access file") if file is not None else "")

    def _adopt(self, text: str) -> None:
        try:
            self._access = Access.parse(text)
        except ValueError as reason:
            raise ConfigError(f"the access file {self._file} is invalid: {reason}") from None
        self._text = text
        owners = {encode(key): client for client in self._access.clients.values() for key in client.keys}
        self.client_by_key = owners | dict.fromkeys(map(encode, self.key.publics), CLUSTER_CLIENT)

    def reload(self) -> bool:
        """Read the files again; return whether the key or the permissions have changed. Log an error once."""
        before, problems = (self.key, self._text), []
        for reload in (self._reload_key, self._reload_permissions):
            try:
                reload()
            except ConfigError as reason:
                problems.append(str(reason))
        problem = "; ".join(problems)
        if problem not in ("", self._problem):
            logger.error("access permissions unchanged: %s", problem)
        self._problem = problem
        return (self.key, self._text) != before

    def _reload_key(self) -> None:
        if self._key_file is None:
            return
        text = read_text(self._key_file, "cluster key file")
        key = self.key if text == self._key_text else parse_cluster_key(text, str(self._key_file))
        if key == self.key:
            self._key_text = text
            return
        if not key.may_follow(self.key):
            raise ConfigError(
                f"{self._key_file} skips a step of `gimmal auth rotate`, so other nodes would refuse this one. Take "
                "each step on all nodes, or restart all of them with the new file"
            )
        self.key, self._key_text = key, text
        self._adopt(self._text)
        logger.info("cluster key file changed: %s", key.fingerprints)

    def _reload_permissions(self) -> None:
        text = read_text(self._file, "access file") if self._file is not None else ""
        if text != self._text:
            self._adopt(text)
            logger.info("access permissions changed: %d clients in %s", len(self._access.clients), self._file)

    def key_for_nodes(self) -> ClientKey:
        """Return the key for a new connection to another node."""
        return self.key.as_client()

    def client_of(self, key: str) -> Principal | None:
        """Return the owner of a public key; None if the node does not accept it."""
        return self.client_by_key.get(key)

    def admits(self, key: str, domain: bytes) -> bool:
        """Return whether a connection with this public key may use the socket with this ZAP domain."""
        client = self.client_of(key)
        if client is None:
            return False
        if domain == NODES:
            return client is CLUSTER_CLIENT
        return domain != SUBSCRIBERS or client.may_subscribe_to_all

    def status(self) -> NodeStatus:
        """Return the part of the node's status that describes its key and its access file."""
        return {
            "cluster_keys": self.key.fingerprints,
            "access_digest": self._access.digest,
            "access_problem": self._problem[:_TEXT_MAX],
        }


def open_access(config: NodeConfig, environment: Mapping[str, str]) -> AccessControl | None:
    """Return the keys that the node accepts, or None if it needs none.

    Raises:
        ConfigError: a file cannot be read, or is invalid. Or the node has no key, and other machines could reach it.
    """
    file, content = config.cluster_key_file, environment.get(CLUSTER_KEY)
    if file is None and not content:
        if config.access_file is not None:
            raise ConfigError("setting 'access_file' needs the cluster's key file: set 'cluster_key_file' too")
        _check_exposure(config)
        return None
    if file is not None:
        key = parse_cluster_key(read_text(file, "cluster key file"), str(file))
        if file.stat().st_mode & stat.S_IROTH:
            logger.warning("cluster key file: every user of this machine can read %s: chmod 600 %s", file, file)
    else:
        key = parse_cluster_key(content or "", CLUSTER_KEY)
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # a core dump would contain the secret and all data
    return AccessControl(key, config.access_file, file)


def _check_exposure(config: NodeConfig) -> None:
    """Refuse to start a node without a key that other machines can reach, unless the user has decided so."""
    if config.exposed_address is None:
        return
    danger = f"node {config.name} without a key file serves every application that reaches {config.exposed_address}"
    if not config.insecure:
        raise ConfigError(
            f"{danger}. Give it a key file (gimmal auth new cluster, then --cluster-key-file, or its content in "
            f"{CLUSTER_KEY}), or use --insecure (GIMMAL_INSECURE=true) if all applications in this network are trusted"
        )
    logger.warning("%s", danger)


_ENDPOINT: Final = "inproc://zeromq.zap.01"
_VERSION: Final = b"1.0"
_CURVE: Final = b"CURVE"
_NOBLOCK: Final = int(zmq.NOBLOCK)
_REQUESTS_PER_TURN: Final = 64


class Authenticator(ReceivingSocket):
    """Answers the requests of libzmq. `admits` gets the public key (text) and the ZAP domain of a connection.

    libzmq asks this socket about each new connection (ZAP, https://rfc.zeromq.org/spec/27). It is in the node's own
    event loop, and is bound before the other sockets. While the loop is busy, new connections wait for up to 10 s. The
    public key of a connection becomes the user id of its messages.
    """

    def __init__(self, context: zmq.Context[zmq.Socket[bytes]], admits: Callable[[str, bytes], bool]) -> None:
        socket = context.socket(zmq.REP)
        socket.setsockopt(zmq.LINGER, 0)
        socket.bind(_ENDPOINT)
        super().__init__(socket)
        self._admits = admits
        self._log_limit = RateLimit()
        self.refused = 0

    def receive(self) -> bool:
        """Answer requests; return whether the limit of one turn was reached before all were answered."""
        try:
            for _ in range(_REQUESTS_PER_TURN):
                request: Any = self._socket.recv_multipart(_NOBLOCK)
                self._socket.send_multipart(self._reply(request), _NOBLOCK)
        except zmq.Again:
            return False
        return True

    def _reply(self, request: list[bytes]) -> list[bytes]:
        version, number, domain, address, _, mechanism, *credentials = request
        key = encode(credentials[0]) if mechanism == _CURVE and credentials else ""
        if version == _VERSION and self._admits(key, domain):
            return [_VERSION, number, b"200", b"", key.encode(), b""]
        self.refused += 1
        refusal = unmapped(address.decode("utf-8", "replace")), shown(key), domain.decode()
        if self._log_limit.allows(refusal, time.monotonic()):
            logger.warning("connection refused: %s, public key %s, domain %s (%d in all)", *refusal, self.refused)
        return [_VERSION, number, b"400", b"unknown key", b"", b""]
