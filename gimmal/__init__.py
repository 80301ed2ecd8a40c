"""gimmal: a clustered in-memory store for Python.

    import gimmal

    db = gimmal.connect("127.0.0.1:7700")
    db.set("greeting", "hello", ttl=60)
    db.get("greeting")

Errors are in `gimmal.errors` and here. A name is imported when it is first used, so `import gimmal` stays fast.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from gimmal import errors
    from gimmal.client.aio.client import AsyncClient, connect_async, shared_async
    from gimmal.client.aio.consumer import AsyncConsumer
    from gimmal.client.aio.lock import AsyncLock
    from gimmal.client.aio.queue import AsyncQueue
    from gimmal.client.aio.subscription import AsyncSubscription
    from gimmal.client.deliveries import DeadLetter, Message, MessageStatus
    from gimmal.client.hooks import FinishedCall, add_call_hook, remove_call_hook
    from gimmal.client.pubsub.inbox import ChannelMessage, Gap
    from gimmal.client.sync.client import Client, connect, shared
    from gimmal.client.sync.consumer import Consumer
    from gimmal.client.sync.lock import Lock
    from gimmal.client.sync.queue import Queue
    from gimmal.client.sync.subscription import Subscription
    from gimmal.errors import (
        AuthenticationFailed,
        ClientClosed,
        CommandError,
        ConfigError,
        DataLost,
        GimmalError,
        GroupNotFound,
        IntegerOverflow,
        InvalidArgument,
        LocalProtocolError,
        LockNotAvailable,
        NoRoute,
        NotAnInteger,
        NotEnoughReplicas,
        OperationTimeout,
        OutOfDisk,
        OutOfMemory,
        Overloaded,
        PermissionDenied,
        ProtocolError,
        QueueFull,
        QueueNotFound,
        QueueSettingsMismatch,
        RemoteProtocolError,
        StaleLease,
        TooLarge,
        Unavailable,
    )

__version__ = "0.1.0"

__all__ = [
    "AsyncClient",
    "AsyncConsumer",
    "AsyncLock",
    "AsyncQueue",
    "AsyncSubscription",
    "AuthenticationFailed",
    "ChannelMessage",
    "Client",
    "ClientClosed",
    "CommandError",
    "ConfigError",
    "Consumer",
    "DataLost",
    "DeadLetter",
    "FinishedCall",
    "Gap",
    "GimmalError",
    "GroupNotFound",
    "IntegerOverflow",
    "InvalidArgument",
    "LocalProtocolError",
    "Lock",
    "LockNotAvailable",
    "Message",
    "MessageStatus",
    "NoRoute",
    "NotAnInteger",
    "NotEnoughReplicas",
    "OperationTimeout",
    "OutOfDisk",
    "OutOfMemory",
    "Overloaded",
    "PermissionDenied",
    "ProtocolError",
    "Queue",
    "QueueFull",
    "QueueNotFound",
    "QueueSettingsMismatch",
    "RemoteProtocolError",
    "StaleLease",
    "Subscription",
    "TooLarge",
    "Unavailable",
    "__version__",
    "add_call_hook",
    "connect",
    "connect_async",
    "errors",
    "remove_call_hook",
    "shared",
    "shared_async",
]

_MODULE_BY_NAME = {
    "AsyncClient": "gimmal.client.aio.client",
    "connect_async": "gimmal.client.aio.client",
    "AsyncLock": "gimmal.client.aio.lock",
    "Lock": "gimmal.client.sync.lock",
    "Client": "gimmal.client.sync.client",
    "connect": "gimmal.client.sync.client",
    "shared": "gimmal.client.sync.client",
    "shared_async": "gimmal.client.aio.client",
    "FinishedCall": "gimmal.client.hooks",
    "add_call_hook": "gimmal.client.hooks",
    "remove_call_hook": "gimmal.client.hooks",
    "AsyncConsumer": "gimmal.client.aio.consumer",
    "AsyncQueue": "gimmal.client.aio.queue",
    "Consumer": "gimmal.client.sync.consumer",
    "DeadLetter": "gimmal.client.deliveries",
    "Message": "gimmal.client.deliveries",
    "MessageStatus": "gimmal.client.deliveries",
    "Queue": "gimmal.client.sync.queue",
    "AsyncSubscription": "gimmal.client.aio.subscription",
    "ChannelMessage": "gimmal.client.pubsub.inbox",
    "Gap": "gimmal.client.pubsub.inbox",
    "Subscription": "gimmal.client.sync.subscription",
    "AuthenticationFailed": "gimmal.errors",
    "ClientClosed": "gimmal.errors",
    "CommandError": "gimmal.errors",
    "ConfigError": "gimmal.errors",
    "DataLost": "gimmal.errors",
    "GimmalError": "gimmal.errors",
    "GroupNotFound": "gimmal.errors",
    "IntegerOverflow": "gimmal.errors",
    "InvalidArgument": "gimmal.errors",
    "LocalProtocolError": "gimmal.errors",
    "LockNotAvailable": "gimmal.errors",
    "NoRoute": "gimmal.errors",
    "NotAnInteger": "gimmal.errors",
    "NotEnoughReplicas": "gimmal.errors",
    "OperationTimeout": "gimmal.errors",
    "OutOfDisk": "gimmal.errors",
    "OutOfMemory": "gimmal.errors",
    "Overloaded": "gimmal.errors",
    "PermissionDenied": "gimmal.errors",
    "ProtocolError": "gimmal.errors",
    "QueueFull": "gimmal.errors",
    "QueueNotFound": "gimmal.errors",
    "QueueSettingsMismatch": "gimmal.errors",
    "RemoteProtocolError": "gimmal.errors",
    "StaleLease": "gimmal.errors",
    "TooLarge": "gimmal.errors",
    "Unavailable": "gimmal.errors",
}


def __getattr__(name: str) -> Any:
    if name == "errors":
        return import_module("gimmal.errors")
    module = _MODULE_BY_NAME.get(name)
    if module is None:
        raise AttributeError(f"module 'gimmal' has no attribute {name!r}")
    try:
        found = globals()[name] = getattr(import_module(module), name)  # later accesses do not call this function
    except OSError as error:  # no file descriptor is left
        raise import_module("gimmal.errors").Unavailable(f"cannot load gimmal.{name}: {error.strerror}") from error
    return found


def __dir__() -> list[str]:
    return sorted({*__all__, *(name for name in globals() if name.startswith("__"))})
