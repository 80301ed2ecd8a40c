"""A replacement of `socket.getaddrinfo` with additional names."""

import socket
import threading
from typing import Any, Final

_REAL: Final[Any] = socket.getaddrinfo
_WAIT_S: Final = 10


class Names:
    """Resolves the names in `ends` to (host, port) pairs, and all others as before. A port of 0 keeps the given one."""

    def __init__(self) -> None:
        self.ends: dict[str, list[tuple[str, int]]] = {}
        self.may_reply = threading.Event()
        self.may_reply.set()

    def look_up(self, host: str, port: int, *family: int, **options: Any) -> Any:
        if host not in self.ends:
            return _REAL(host, port, *family, **options)
        if options.get("flags", 0) & socket.AI_NUMERICHOST or not self.ends[host]:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        assert self.may_reply.wait(_WAIT_S)
        return [one for end in self.ends[host] for one in _REAL(end[0], end[1] or port, *family, **options)]
