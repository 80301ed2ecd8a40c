"""Permissions: what `access.toml` grants, for each command."""

import re
from itertools import product

import pytest

from gimmal.security.access import CLUSTER_CLIENT, Access, Principal
from gimmal.security.access_text import with_key
from gimmal.security.key_pairs import SECRET_PREFIX, KeyPair, encode
from gimmal.store import key_scans, keys as kv
from gimmal.store.channels import PUBLISH
from gimmal.store.queues import commands as queue_commands
from gimmal.store.queues.peek import INSPECT, LIST_HEALTH, LIST_MESSAGES, PEEK, QUEUE_HEALTH
from gimmal.store.queues.reads import DEAD_LETTERS, DESCRIBE, LIST_QUEUES, QUEUE_STATS
from gimmal.store.sessions import OPEN_SESSION
from gimmal.store.transactions.commands import prepare_command
from gimmal.store.transactions.steps import ORDER
from gimmal.types import Command
from gimmal.wire import permissions, topics
from gimmal.wire.commands import COMMANDS
from gimmal.wire.patterns import Patterns as Matcher
from gimmal.wire.permissions import FOR_NAMES
from tests.examples import command_of
from tests.harness.commands import scan_command, set_many_command

SHARD = b"{emails/3}"
CLIENT = bytes(16)

PERMITTED: dict[int, Command] = {
    kv.GET: (b"page:7",),
    kv.GET_MANY: ((b"page:7", b"page:8"),),
    kv.EXISTS: (b"page:7",),
    kv.TTL: (b"page:7",),
    key_scans.SCAN: (b"page:7", 0, 0),
    key_scans.COUNT: (b"page:", 0, 0),
    kv.SET: (b"page:7", b"x", 0, 0, None),
    kv.SET_MANY: ((b"page:7", b"other", b"page:8", b"other"), 0),
    kv.DELETE: (b"page:7", None),
    kv.DELETE_MANY: ((b"page:7", b"page:8"),),
    kv.SET_TTL: (b"page:7", 1, None),
    kv.PERSIST: (b"page:7",),
    kv.INCR: (b"page:7", 1, 0, 0),
    kv.DELETE_PREFIX: (b"page:7", 0, 0),
    PUBLISH: (b"page:7", (b"x",)),
    queue_commands.DECLARE: (SHARD, ()),
    DESCRIBE: (SHARD,),
    QUEUE_STATS: (SHARD, b"g"),
    queue_commands.PRODUCE: (SHARD, (0, 0, 0), ()),
    queue_commands.CANCEL_MESSAGE: (SHARD, 1),
    queue_commands.CREATE_GROUP: (SHARD, b"g"),
    queue_commands.CONSUME: (SHARD, b"g", (CLIENT, b""), 1, (1, 0, 0, 0)),
    queue_commands.CANCEL: (SHARD, b"g", CLIENT, 1),
    queue_commands.ACK: (SHARD, b"g", CLIENT, ((1, 1),)),
    queue_commands.NACK: (SHARD, b"g", CLIENT, ((1, 1),), (True, None), b""),
    queue_commands.RELEASE: (SHARD, b"g", CLIENT, ((1, 1),)),
    queue_commands.RELEASE_LATER: (SHARD, b"g", CLIENT, ((1, 1),), 500),
    queue_commands.RELEASE_UNSTARTED: (SHARD, b"g", CLIENT, ((1, 1),)),
    queue_commands.EXTEND: (SHARD, b"g", CLIENT, ((1, 1),), 1),
    DEAD_LETTERS: (SHARD, b"g", 0, 1),
    INSPECT: (SHARD, b"g", 1),
    LIST_MESSAGES: (SHARD, b"g", 0, 1),
    QUEUE_HEALTH: (SHARD, b"g"),
    PEEK: (SHARD, b"g", None, 0, 1),
}
"""Arguments that `page:*` and `emails` cover."""


def granting(text: str) -> Principal:
    return Access.parse(f"[clients.web]\n{text}").clients["web"]


@pytest.mark.parametrize("code", PERMITTED)
def test_a_command_needs_one_of_its_permissions_for_all_of_its_names(code: int) -> None:
    command = (code, *PERMITTED[code])
    needed = COMMANDS[code].permissions
    for permission in needed:
        assert granting(f'{permission} = ["page:*", "emails"]').may(command)
        assert granting(f'{permission} = ["*"]').may(command)
        assert not granting(f'{permission} = ["page:70*", "page:", "email", "emails:*", "{{emails*"]').may(command)
        assert not granting(f"{permission} = []").may(command)
    others = [f'{permission} = ["*"]' for permission in permissions.FOR_NAMES if permission not in needed]
    assert not granting("\n".join(others)).may(command)
    assert granting("admin = true").may(command)


@pytest.mark.parametrize("code", [code for code, spec in COMMANDS.items() if spec.permissions == (permissions.ADMIN,)])
def test_administration_needs_the_permission_to_it(code: int) -> None:
    command = command_of(COMMANDS[code])
    assert not granting("\n".join(f'{permission} = ["*"]' for permission in permissions.FOR_NAMES)).may(command)
    assert granting("admin = true").may(command)
    assert CLUSTER_CLIENT.may(command)


def test_one_name_without_the_permission_refuses_a_command() -> None:
    web = granting('read = ["page:*"]\nwrite = ["page:*"]')
    assert not web.may((kv.GET_MANY, (b"page:7", b"user:7")))
    assert not web.may(set_many_command((b"page:7", b"x", b"user:7", b"page:7")))
    assert not web.may((kv.DELETE_MANY, (b"user:7", b"page:7")))


def test_a_prefix_lies_within_a_granted_one() -> None:
    web = granting('read = ["page:*", "exact"]')
    for prefix, is_allowed in ((b"page:", True), (b"page:7", True), (b"page", False), (b"", False), (b"exact", False)):
        assert web.may(scan_command(prefix)) is is_allowed


def test_only_permissions_for_all_queues_allow_to_list_them() -> None:
    assert not granting('consume = ["emails*"]').may((LIST_QUEUES, b""))
    assert granting('consume = ["*"]').may((LIST_QUEUES, b""))


@pytest.mark.parametrize("permission", FOR_NAMES)
def test_a_filtered_listing_needs_a_permission_for_some_queue(permission: str) -> None:
    assert granting(f'{permission} = ["one"]').may((LIST_HEALTH, b"")) is (permission in ("produce", "consume"))


@pytest.mark.parametrize("permission", FOR_NAMES)
def test_a_write_session_needs_a_permission_that_writes(permission: str) -> None:
    assert granting(f'{permission} = ["one"]').may((OPEN_SESSION,)) is (permission in ("write", "produce", "consume"))
    assert not granting(f"{permission} = []").may((OPEN_SESSION,))


def test_a_refusal_says_what_is_allowed() -> None:
    web = granting('write = ["session:*"]\nproduce = ["emails"]')
    assert web.explain(["write"]) == "client 'web' may write session:*, and nothing else"
    assert web.explain(["read"]) == "client 'web' lacks the permission 'read'"
    many = granting(f"read = [{', '.join(f'{chr(34)}key{number}{chr(34)}' for number in range(1_000))}]")
    assert len(many.explain(["read"])) < 200


SECRET = SECRET_PREFIX + encode(bytes(range(32)))
PUBLIC = encode(KeyPair.parse(SECRET).public)


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("clients = 7", "clients must be tables"),
        ("[client.web]", "unknown field 'client'"),
        ("[clients.cluster]", "the key file that all nodes share"),
        ('[clients."a b"]', "client 'a b': a name must be"),
        ("[clients.web]\nraed = []", "client 'web': unknown field 'raed'"),
        ('[clients.web]\nread = "page:*"', "'read' must be a list of strings"),
        ("[clients.web]\nread = [7]", "'read' must be a list of strings"),
        ('[clients.web]\nread = ["page:*:x"]', "'page:*:x' is neither a name nor a prefix"),
        ('[clients.web]\nread = [""]', "'' is neither a name nor a prefix"),
        ('[clients.web]\nkeys = ["short"]', "must have 43 letters"),
        (f'[clients.web]\nkeys = ["{SECRET}"]', "a secret stands in the place"),
        ("[clients.web]\nadmin = 1", "'admin' must be true or false"),
        (f'[clients.a]\nkeys = ["{PUBLIC}"]\n[clients.b]\nkeys = ["{PUBLIC}"]', "'a' and 'b' have the same public key"),
    ],
)
def test_a_mistake_in_the_file_is_an_error_with_its_client(text: str, complaint: str) -> None:
    with pytest.raises(ValueError, match=re.escape(complaint)) as caught:
        Access.parse(text)
    assert "gimmal-secret-" not in str(caught.value)


def test_a_new_client_gets_an_entry_and_comments_are_kept() -> None:
    first, second = KeyPair.create().public, KeyPair.create().public
    text = with_key("# mine\n", "web.1", first, {"read": ["page:*", 'a"b'], "subscribe": True})
    text = with_key(text, "ops", second, {"admin": True})
    assert text.startswith("# mine\n")
    access = Access.parse(text)
    web, ops = access.clients["web.1"], access.clients["ops"]
    assert (web.keys, web.patterns["read"].texts, web.may_subscribe_to_all) == ((first,), ("page:*", 'a"b'), True)
    assert ops.is_admin
    assert access.name_by_key == {first: "web.1", second: "ops"}


FORMS = ["[clients.web]\nkeys = [%s]\nread = []\n", "[clients.web] # x\nread = []\nkeys=[ %s, ] # y\n[clients.x]\n"]


@pytest.mark.parametrize("count", [1, 2])
@pytest.mark.parametrize("form", FORMS)
def test_a_client_gets_another_key(form: str, count: int) -> None:
    publics = [KeyPair.create().public for _ in range(count + 1)]
    text = form % ", ".join(f'"{encode(public)}"' for public in publics[:-1])
    changed = with_key(text, "web", publics[-1], {})
    assert Access.parse(changed).clients["web"].keys == tuple(publics)


def test_a_form_that_cannot_be_changed_is_an_error_with_the_key() -> None:
    text = f'clients = {{web = {{keys = ["{PUBLIC}"]}}}}'
    new = KeyPair.create().public
    with pytest.raises(Exception, match=encode(new)):
        with_key(text, "web", new, {})


@pytest.mark.parametrize(
    ("kind", "permitted", "refused"),
    [
        (topics.CHANNEL, b"news. news.eu motd a?b", b"news newsy motd2 ab *"),
        (topics.PATTERN, rb"news.* news.[ab]? n\ews.* a\?*", b"* news* news?* n[e]ws.* motd* motd a?*"),
    ],
)
def test_a_subscription_lies_within_the_granted_names(kind: bytes, permitted: bytes, refused: bytes) -> None:
    client = granting('subscribe = ["news.*", "motd", "a?*"]')
    names = permitted.split() + refused.split()
    assert [name for name in names if client.may_subscribe_to(topics.topic_of(kind, name))] == permitted.split()


def test_only_the_permission_to_all_channels_opens_the_pubsub_address() -> None:
    grants = "true", '["*"]', '["news.*"]', "[]", "false"
    assert [one for one in grants if granting(f"subscribe = {one}").may_subscribe_to_all] == ["true", '["*"]']


@pytest.mark.slow
def test_all_channels_of_a_pattern_have_its_literal_prefix() -> None:
    names = [bytes(name) for length in range(1, 4) for name in product(b"a\n*?[]\\", repeat=length)]
    matcher = Matcher[bytes]()
    for name in names:
        matcher.add(name, topics.literal_prefix(name))
    assert all(name.startswith(prefix) for name in names for prefix in matcher.matching(name))


def test_a_text_is_not_granted_as_its_characters() -> None:
    with pytest.raises(ValueError, match="list of strings"):
        with_key("", "web", bytes(32), {"subscribe": "news.*"})


@pytest.mark.parametrize(
    ("before", "after", "keeps"),
    [
        ('consume = ["a", "b*"]', 'consume = ["b*", "a", "c"]', True),
        ('consume = ["a", "ab*"]', 'consume = ["a*"]', True),
        ('consume = ["a*"]', 'consume = ["a", "ab*"]', False),
        ('consume = ["a"]', 'produce = ["a"]', False),
        ("consume = []", "", True),
        ("subscribe = true", "", True),
        ('read = ["*"]', "admin = true", True),
        ("admin = true", 'read = ["*"]', False),
    ],
)
def test_a_lost_permission_is_detected(before: str, after: str, keeps: bool) -> None:
    earlier, later = (Access.parse(f"[clients.web]\n{text}").clients["web"] for text in (before, after))
    assert later.keeps_commands_of(earlier) == keeps


def test_the_order_of_messages_locks_only_keys_that_the_client_may_write() -> None:
    client = granting('produce = ["emails"]\nread = ["*"]\nwrite = ["page:*"]')

    def may_lock(*keys: bytes, shard: bytes = SHARD) -> bool:
        return client.may(prepare_command(bytes(16), ((ORDER, shard, keys),), coordinator=0, hold_ms=2_000))

    assert may_lock(b"page:7", b"page:8")
    assert not may_lock(b"page:7", b"account:7")
    assert not may_lock(b"page:7", shard=b"{bills/3}")


def test_a_producer_cannot_read_the_payloads_of_others() -> None:
    for code in (PEEK, INSPECT, DEAD_LETTERS):
        assert not granting('produce = ["*"]').may((code, *PERMITTED[code]))
