"""The gateway's handlers for the connection and server commands of Redis, such as HELLO, AUTH, SELECT and INFO."""

import hmac
import re
import time
from typing import Final

import gimmal
from gimmal.backup.redis_layouts import Layout
from gimmal.gateway.arguments import options_of
from gimmal.gateway.connection import Connection
from gimmal.gateway.context import CommandContext
from gimmal.gateway.databases import DATABASES, Pattern, database_number
from gimmal.gateway.resp import OK, Reply, ReplyError, Unsupported
from gimmal.system.endpoints import unmapped

NOT_AUTHENTICATED: Final = "NOAUTH Authentication required."

_REDIS_VERSION: Final = b"7.0.0"  # clients choose their commands by it
_POLICIES: Final = {"refuse": "noeviction", "lru": "allkeys-lru"}
_USER: Final = b"default"


async def auth(context: CommandContext, first: bytes, second: bytes | None = None) -> Reply:
    """Check a password, which may follow the user name `default`."""
    user, password = (_USER, first) if second is None else (first, second)
    expected = context.connection.settings.password
    if expected is None and second is None:  # as in Redis, a user without a password accepts any after its name
        raise ReplyError("ERR Client sent AUTH, but no password is set")
    if not (expected is None or hmac.compare_digest(password, expected)) or user != _USER:
        raise ReplyError("WRONGPASS invalid username-password pair")
    context.connection.has_sent_password = True
    return OK


async def hello(context: CommandContext, version: bytes | None = None, *rest: bytes) -> Reply:
    """Select the protocol, optionally with AUTH and SETNAME, and describe the server."""
    if version not in (None, b"2", b"3"):
        raise ReplyError("NOPROTO unsupported protocol version")
    if len(rest) >= 3 and rest[0].upper() == b"AUTH":
        await auth(context, rest[1], rest[2])
        rest = rest[3:]
    if not context.connection.is_authenticated:
        raise ReplyError(NOT_AUTHENTICATED)
    if options := options_of(rest, (), (b"SETNAME",)):
        await set_name(context, options[b"SETNAME"])
    context.connection.protocol = int(version or context.connection.protocol)
    return {
        b"server": b"redis",
        b"version": _REDIS_VERSION,
        b"proto": context.connection.protocol,
        b"id": context.connection.number,
        b"mode": b"cluster" if context.connection.settings.gateway_by_node else b"standalone",
        b"role": b"master",
        b"modules": [],
    }


async def info(context: CommandContext, *sections: bytes) -> Reply:
    """Return the fields that clients read, whichever sections they request. It counts the clients of this gateway."""
    shared, is_cluster = context.connection.shared, bool(context.connection.settings.gateway_by_node)
    uptime_s = int(time.monotonic() - shared.started_at)
    lines = (
        f"# Server\r\nredis_version:{_REDIS_VERSION.decode()}\r\ngimmal_version:{gimmal.__version__}",
        f"redis_mode:{'cluster' if is_cluster else 'standalone'}\r\narch_bits:64",
        f"uptime_in_seconds:{uptime_s}\r\nuptime_in_days:{uptime_s // 86_400}",
        f"# Clients\r\nconnected_clients:{len(shared.tasks)}",
        f"blocked_clients:{sum(connection.is_blocked for connection in shared.tasks)}\r\n# Memory",
        *[f"{name}:{value}" for name, value in (await _memory(context)).items()],
        f"# Persistence\r\nloading:0\r\n# Stats\r\ngimmal_refusals:{shared.refusal_count}",
        f"# Replication\r\nrole:master\r\n# Cluster\r\ncluster_enabled:{is_cluster:d}\r\n",
    )
    return "\r\n".join(lines).encode()


async def _memory(context: CommandContext) -> dict[str, object]:
    """Return the memory of the fullest node, and the policy of the selected database, as far as they are known."""
    status = await context.connection.shared.node_status()
    policy = "lru" if context.database_number in context.connection.settings.cache_databases else status.get("policy")
    fields: dict[str, object] = {"maxmemory_policy": _POLICIES.get(str(policy), "unknown")}
    for name, source in ("used_memory", "memory_bytes"), ("maxmemory", "max_memory_bytes"):
        if source in status:
            fields |= {name: status[source], f"{name}_human": f"{int(status[source]) / 2**20:.2f}M"}
    return fields


async def config_get(context: CommandContext, pattern: bytes, *more: bytes) -> Reply:
    """Return the matching settings, of those that packages check."""
    memory, patterns = await _memory(context), [Pattern(one.lower()) for one in (pattern, *more)]
    settings = {
        b"maxmemory": memory.get("maxmemory"),
        b"maxmemory-policy": memory["maxmemory_policy"],
        b"maxclients": context.connection.settings.clients_max,
        b"databases": DATABASES,
        b"timeout": 0,
        b"notify-keyspace-events": "",
    }
    names = [name for name in settings if any(one.matches(name) for one in patterns)]
    return {name: str(settings[name]).encode() for name in names if settings[name] is not None}


async def select(context: CommandContext, database: bytes) -> Reply:
    """Choose the database for the keys of further commands."""
    context.database_number = database_number(database)
    return OK


async def layout(context: CommandContext, wanted: bytes | None = None) -> Reply:
    """Return the layout of the selected database, after changing it if one is given."""
    layouts = context.connection.shared.layouts
    if wanted is not None:
        (name,) = options_of([wanted], [one.upper().encode() for one in Layout], ())
        await layouts.change(context.database_number, Layout(name.decode().lower()))
    return (await layouts.database(context.database_number)).layout.upper()


async def ping(context: CommandContext, message: bytes | None = None) -> Reply:
    """Reply without a request to the cluster."""
    if context.connection.is_subscriber_only:
        return [b"pong", message or b""]
    return "PONG" if message is None else message


async def echo(context: CommandContext, message: bytes) -> Reply:
    """Return the message."""
    return message


async def quit_(context: CommandContext) -> Reply:
    """Close the connection after this reply."""
    context.connection.has_quit = True
    return OK


async def client_id(context: CommandContext) -> Reply:
    """Return the number of the connection."""
    return context.connection.number


async def client_info(context: CommandContext) -> Reply:
    """Describe the connection."""
    return _described(context.connection)


async def client_list(context: CommandContext) -> Reply:
    """Describe all connections of this gateway."""
    return b"".join(map(_described, context.connection.shared.tasks))


def _described(connection: Connection) -> bytes:
    host, port, *_ = connection.writer.get_extra_info("peername") or ("", 0)
    name, database = connection.name or b"", connection.database_number
    return b"id=%d addr=%b:%d name=%b db=%d\n" % (connection.number, unmapped(host).encode(), port, name, database)


async def get_name(context: CommandContext) -> Reply:
    """Return the name of the connection."""
    return context.connection.name


async def set_name(context: CommandContext, name: bytes) -> Reply:
    """Set the name of the connection."""
    if not re.fullmatch(rb"[!-~]{0,256}", name):
        raise Unsupported("ERR cannot set the name: use up to 256 ASCII characters without spaces")
    context.connection.name = name or None
    return OK


async def set_info(context: CommandContext, attribute: bytes, value: bytes) -> Reply:
    """Accept the name or version of a client library. No command shows them."""
    return OK
