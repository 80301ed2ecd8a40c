"""One well-formed command of queues of each kind."""

from gimmal.store.queues import commands as queue_commands
from gimmal.store.queues.loading import LOAD_DEDUP_IDS, LOAD_MESSAGES, LOAD_QUEUE
from gimmal.store.queues.reads import DEAD_LETTERS, DESCRIBE, LIST_QUEUES, QUEUE_STATS
from gimmal.types import Command
from gimmal.wire import limits

Q, G, CLIENT = b"{tasks/0}", b"default", bytes(range(16))
WHO = (CLIENT, b"Ada")
DELIVERIES = ((5, 7), (6, 7))
MESSAGES = ((b"payload", b"", b""), (b"p", b"key", b"id"))
FAILURES = ((b"Ada", 0, b"no", 500),)
LOADED = (
    (5, b"payload", b"", 400, (0, 0, 0), ((0, 0, (), ()),)),
    (6, b"p", b"key", 400, (0, 0, 9), ((0, 700, (2, 2, 1, 0, False, False), FAILURES),)),
)
MAX = limits.INTEGER_MAX
EXAMPLES: tuple[Command, ...] = (
    (QUEUE_STATS, Q, G),
    (DEAD_LETTERS, Q, G, 0, 100),
    (DESCRIBE, Q),
    (LIST_QUEUES, Q),
    (queue_commands.CONSUME, Q, G, WHO, 1, (1, 5_000, 0, 0)),
    (queue_commands.CANCEL, Q, G, CLIENT, 1),
    (queue_commands.DECLARE, Q, (3, None, 500, None, 1, 0, 0, None, None)),
    (queue_commands.PRODUCE, Q, (0, 0, 0), MESSAGES),
    (queue_commands.ACK, Q, G, CLIENT, DELIVERIES),
    (queue_commands.NACK, Q, G, CLIENT, DELIVERIES, (True, None), b"no"),
    (queue_commands.RELEASE, Q, G, CLIENT, DELIVERIES),
    (queue_commands.RELEASE_UNSTARTED, Q, G, CLIENT, DELIVERIES),
    (queue_commands.RELEASE_LATER, Q, G, CLIENT, DELIVERIES, 500),
    (queue_commands.EXTEND, Q, G, CLIENT, DELIVERIES, 30_000),
    (queue_commands.REDRIVE, Q, G, limits.DELIVERIES_MAX),
    (queue_commands.PURGE_DEAD_LETTERS, Q, G, 1),
    (queue_commands.CREATE_GROUP, Q, G),
    (queue_commands.DELETE_GROUP, Q, G),
    (queue_commands.UPDATE, Q, (3, None, 500, None, 1, 0, 60_000, None, None)),
    (queue_commands.DELETE_QUEUE, Q),
    (queue_commands.PURGE, Q, G),
    (LOAD_QUEUE, Q, (3, 1, 500, 0, 1, 0, 0, 9, 5), 4, ((G, True, (0, 0, 0)),), False),
    (LOAD_MESSAGES, Q, (G,), LOADED),
    (LOAD_DEDUP_IDS, Q, (b"id", 6, 1_000)),
    (queue_commands.CANCEL_MESSAGE, Q, 5),
    (queue_commands.GRANT, Q, G, WHO, 1, (1, 0)),
    (queue_commands.GRANT_TOGETHER, Q, G, WHO, 1, (1, 0)),
    (queue_commands.CANCEL_GRANT, Q, G, CLIENT, 1),
    (queue_commands.LEASE_EXPIRED, Q, G, DELIVERIES),
    (queue_commands.CONSUMER_LOST, Q, CLIENT, True),
    (queue_commands.MESSAGES_EXPIRED, Q, G),
    (queue_commands.DELETE_IDLE, Q, 5),
    (queue_commands.MARK_USED, Q, 1_000),
)
BY_CODE = {command[0]: command for command in EXAMPLES}
