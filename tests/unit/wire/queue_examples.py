"""One well-formed command of queues of each kind."""

from gimmal.store.queues import commands as codes
from gimmal.store.queues.loading import LOAD_DEDUP_IDS, LOAD_MESSAGES, LOAD_QUEUE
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
    (codes.QUEUE_STATS, Q, G),
    (codes.DEAD_LETTERS, Q, G, 0, 100),
    (codes.DESCRIBE, Q),
    (codes.LIST_QUEUES, Q),
    (codes.CONSUME, Q, G, WHO, 1, (1, 5_000, 0, 0)),
    (codes.CANCEL, Q, G, CLIENT, 1),
    (codes.DECLARE, Q, (3, None, 500, None, 1, 0, 0, None, None)),
    (codes.PRODUCE, Q, (0, 0, 0), MESSAGES),
    (codes.ACK, Q, G, CLIENT, DELIVERIES),
    (codes.NACK, Q, G, CLIENT, DELIVERIES, (True, None), b"no"),
    (codes.RELEASE, Q, G, CLIENT, DELIVERIES),
    (codes.RELEASE_UNSTARTED, Q, G, CLIENT, DELIVERIES),
    (codes.RELEASE_LATER, Q, G, CLIENT, DELIVERIES, 500),
    (codes.EXTEND, Q, G, CLIENT, DELIVERIES, 30_000),
    (codes.REDRIVE, Q, G, limits.DELIVERIES_MAX),
    (codes.PURGE_DEAD_LETTERS, Q, G, 1),
    (codes.CREATE_GROUP, Q, G),
    (codes.DELETE_GROUP, Q, G),
    (codes.UPDATE, Q, (3, None, 500, None, 1, 0, 60_000, None, None)),
    (codes.DELETE_QUEUE, Q),
    (codes.PURGE, Q, G),
    (LOAD_QUEUE, Q, (3, 1, 500, 0, 1, 0, 0, 9, 5), 4, ((G, True, (0, 0, 0)),), False),
    (LOAD_MESSAGES, Q, (G,), LOADED),
    (LOAD_DEDUP_IDS, Q, (b"id", 6, 1_000)),
    (codes.CANCEL_MESSAGE, Q, 5),
    (codes.GRANT, Q, G, WHO, 1, (1, 0)),
    (codes.GRANT_TOGETHER, Q, G, WHO, 1, (1, 0)),
    (codes.CANCEL_GRANT, Q, G, CLIENT, 1),
    (codes.LEASE_EXPIRED, Q, G, DELIVERIES),
    (codes.CONSUMER_LOST, Q, CLIENT, True),
    (codes.MESSAGES_EXPIRED, Q, G),
    (codes.DELETE_IDLE, Q, 5),
    (codes.MARK_USED, Q, 1_000),
)
BY_CODE = {command[0]: command for command in EXAMPLES}
