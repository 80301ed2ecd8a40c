"""The CURVE key pairs with which nodes and clients authenticate. A key has 32 bytes, or 43 characters in base64url.

A secret begins with `gimmal-secret-`, so that people and scanners recognise it. The public key is computed from it.
Secrets are not part of `repr`, errors or log lines.
"""

import base64
import binascii
import re
from dataclasses import dataclass, field
from typing import Final

from gimmal.errors import ConfigError

SECRET_PREFIX: Final = "gimmal-secret-"  # noqa: S105 - it only marks a secret
CLUSTER: Final = "cluster"
"""The name of the key that all nodes share. No client can have it."""

KEY_BYTES: Final = 32
_SHOWN: Final = 8
_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")


@dataclass(frozen=True, slots=True)
class KeyPair:
    """A secret key and the public key that belongs to it."""

    public: bytes
    secret: bytes = field(repr=False)

    @classmethod
    def create(cls) -> "KeyPair":
        """Return a new random pair."""
        from zmq import curve_keypair  # noqa: PLC0415 - `gimmal auth --help` needs no sockets
        from zmq.utils import z85  # noqa: PLC0415

        public, secret = curve_keypair()
        return cls(z85.decode(public), z85.decode(secret))

    @classmethod
    def parse(cls, text: str) -> "KeyPair":
        """Return the pair of a secret; raise ValueError if the text is none. The error does not repeat it."""
        from zmq import curve_public  # noqa: PLC0415
        from zmq.utils import z85  # noqa: PLC0415

        if not text.startswith(SECRET_PREFIX):
            raise ValueError(f"a secret must begin with {SECRET_PREFIX}")
        secret = _decode(text.removeprefix(SECRET_PREFIX))
        return cls(z85.decode(curve_public(z85.encode(secret))), secret)

    def encoded_secret(self) -> str:
        """Return the secret as it is written to a key file."""
        return SECRET_PREFIX + encode(self.secret)


@dataclass(frozen=True, slots=True)
class ClusterKey:
    """The key that the nodes of a cluster share. While it is being replaced there are two, and the first is served.

    `has_switched` says that the first one is the new one.
    """

    pairs: tuple[KeyPair, ...]
    has_switched: bool = False

    @property
    def served(self) -> KeyPair:
        """The pair with which a node listens and connects."""
        return self.pairs[0]

    @property
    def publics(self) -> tuple[bytes, ...]:
        return tuple([pair.public for pair in self.pairs])

    @property
    def fingerprints(self) -> str:
        """The beginnings of the public keys, as the status of a node shows them."""
        return " ".join(shown(encode(public)) for public in self.publics)

    def may_follow(self, earlier: "ClusterKey") -> bool:
        """Return whether nodes with this key and nodes with the earlier one accept each other."""
        return self.served in earlier.pairs and earlier.served in self.pairs

    def as_client(self) -> "ClientKey":
        """Return the key with which nodes connect to each other, and operators to the nodes."""
        return ClientKey(CLUSTER, self.served, self.publics)


@dataclass(frozen=True, slots=True)
class ClientKey:
    """The key of a client: its name, its own pair, and the public keys of the cluster."""

    name: str
    pair: KeyPair
    cluster: tuple[bytes, ...]


def encode(key: bytes) -> str:
    """Return a key as URL-safe base64 without padding."""
    return base64.urlsafe_b64encode(key).decode("ascii").rstrip("=")


def shown(key: str) -> str:
    """Return the beginning of a public key, for errors and logs."""
    return f"{key[:_SHOWN]}..."


def hide_secrets(text: str) -> str:
    """Return a text without the secrets in it, for errors that repeat an argument."""
    return re.sub(rf"{SECRET_PREFIX}[\w-]{{43}}", "***", text)


def decode_public(text: str) -> bytes:
    """Return a public key; raise ValueError if the text is none."""
    if text.startswith(SECRET_PREFIX):
        raise ValueError(
            "a secret stands in the place of a public key: replace these credentials, because others may have read it"
        )
    return _decode(text)


def _decode(text: str) -> bytes:
    try:
        key = base64.b64decode(text + "=", altchars=b"-_", validate=True)
    except (binascii.Error, ValueError):
        key = b""
    if len(key) != KEY_BYTES:
        raise ValueError("a secret or public key must have 43 letters, digits, dashes and underscores")
    return key


def check_name(name: str) -> None:
    """Raise ValueError if a client cannot have this name."""
    if not _NAME.fullmatch(name):
        raise ValueError("a name must be 1 to 63 letters, digits, dots, dashes and underscores")
    if name == CLUSTER:
        raise ValueError(f"{CLUSTER!r} is the name of the key file that all nodes share: choose another one")


def check_support() -> None:
    """Raise ConfigError if the installed ZeroMQ cannot encrypt."""
    from zmq import has  # noqa: PLC0415 - as above

    if not has("curve"):
        raise ConfigError(
            "a key file was given, but this build of pyzmq has no CURVE encryption: install a wheel of pyzmq"
        )
