"""Generates programs of public calls. A step is a Python expression with the names of `runner.py`.

The calls come from the signatures of both releases, and an argument from the name of its parameter. So a new method or
option is called without a change here, unless one of its parameters has a new name.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from random import Random
from typing import NamedTuple

Signature = Sequence[tuple[str, str, bool]]
"""The name and the kind of each parameter, and whether it has a default."""


class Interface(NamedTuple):
    """The methods of a release, such as `db.get`, and the constants of its `gimmal/wire/limits.py`."""

    signatures: Mapping[str, Signature]
    limits: Mapping[str, int]


class Step(NamedTuple):
    """One of two clients makes `call`, and keeps its result as `name`. `probes` then read the state behind it."""

    client: int
    name: str
    call: str
    probes: Sequence[str]


class Program(NamedTuple):
    """Steps for an empty store. `kind` is the type of most of their values."""

    name: str
    kind: str
    steps: Sequence[Step]


# These wait, need a callback, or depend on the clock or the cluster. Some others have a template of their own below.
_LEFT_OUT = re.compile(
    r"db\.(bl\w+|brpop|cached|close|cluster|consume|counters|ephemeral|follow|lock|ping|publish\w*|queue|queues|scan"
    r"|sscan_iter|subscribe|transact\w*|watch\w*|get_versioned|declare_queue)"
    r"|tx\.(publish|queue)|queue\.(start_consumer|\w*schedule\w*)"
)
_MAIN_OPTIONS = {"ttl", "type", "tenant"}
_LEFT_OUT_OPTIONS = {"timeout", "consistency", "max_age", "since"}

# The methods of each topic, and its keys. The first topic that matches has the method.
_TOPICS = {
    "queue": (r"queue\..*|tx\.(produce|ack)", ["q"]),
    "hash": (r"\w+\.h.*", ["hash", "hash", "{t}hash"]),
    "set": (r"\w+\.s(add|rem|card|m?ismember|members)", ["set", "set", "{t}set"]),
    "zset": (r"\w+\.z.*", ["zset", "zset", "{t}zset"]),
    "list": (r"\w+\.(l.*|rpush|rpop)", ["list", "list", "list", "{t}list"]),
    "key": (r".*", ["k1", "k2", "{t}k3", "{t}k4"]),
    "job": (r"", ["list"]),
    "cached": (r"", ["k1", "list"]),
}
_KEYS = sorted({key for topic, (_, keys) in _TOPICS.items() if topic != "queue" for key in keys})
_FOR_ANY_KEY = re.compile(r"\w+\.(delete|exists|expire|persist|ttl|type)")
# These are drawn more often, because the others need what they write or consume.
_FILLING = re.compile(r"\w+\.(set|set_many|hset|sadd|zadd|[lr]push|produce\w*|consume\w*)")

# Each row has values that are equal or nearly so, and are built in different ways. A program uses few rows.
_VALUES = {
    "Any": [
        ["1", "1.0", "True"],
        ["0", "-0.0", "False", "None"],
        ["'a'", "b'a'", "''"],
        ["{'a': 1, 'b': None}", "{'b': None, 'a': 1}", "{'a': 1}"],
        ["[1, 'é']", "(1, 'é')", "{1, 'é'}"],
        ["{1: [], 2: {}}", "{'1': [], '2': {}}"],
        ["2**63 - 1", "2**64", "float('inf')"],
        ["Decimal('1.0')", "Decimal('1.00')", "UUID(int=1)"],
        ["datetime(2020, 1, 2, tzinfo=UTC)", "datetime(2020, 1, 2)", "date(2020, 1, 2)", "timedelta(1)"],
    ],
    "Item": [
        ["Item(name='a')", "Item(name='a', count=1)", "Item(name='a', count=1, note=None)", "{'name': 'a'}"],
        ["Item(name='b', note='n')", "Item(note='n', name='b', count='1')", "Item.model_construct(name='b', note='n')"],
    ],
    "Order": [
        ["Order()", "Order(days=30)", "Order(items=[], days=30)", "Order(days=None)"],
        ["Order(items=[Item(name='a')])", "Order(items=[{'name': 'a', 'count': 1}])"],
        ["Order(a=1, b=None)", "Order(b=None, a=1)"],
    ],
    "Point": [["Point(1)", "Point(1.0, 0.0, None)", "{'x': 1.0}"], ["Point(2, label='a')", "Point(2, 0, 'a')"]],
}

# The arguments by the name of a parameter, or by that of a method and its parameter. `<name>` stands for another one.
# A time is over at once, or so long that no program sees it pass.
_TIMES = ["100_000", "300_000", "timedelta(days=7)"] * 5 + ["0", "-1"]
_MEMBERS = ["'a'", "'a'", "'b'", "'é'"] * 5 + ["b'a'", "''"]
_LISTS_OF_MEMBERS = "db.hmget.fields tx.hmget.fields db.smismember.members tx.smismember.members"
_NUMBERS = ["0", "1", "1", "2", "-1", "5"]
_ARGUMENTS = {
    name: choices
    for names, choices in {
        "source destination": ["<key>"],
        "keys": ["[<key>, <key>]", "[<key>, <key>, <key>, <key>]", "names('k', 20)", "[]"],
        "prefix": ["'k'", "'{t}'", "''"],
        "item pivot payload default": ["<value>"],
        "items": ["<value>", "<value>, <value>", "<value>, <value>, <value>"],
        "payloads": ["[<value>]", "[<value>, <value>, <value>]", "[]"],
        "field member": _MEMBERS,
        "fields members more": ["<member>", "<member>, <member>"],
        _LISTS_OF_MEMBERS: ["[<member>, <member>]"],
        "mapping": ["{<member>: <value>}", "{<member>: <value>, <member>: <value>}"],
        "db.set_many.mapping": ["{<key>: <value>, <key>: <value>}", "dict.fromkeys(names('k', 20), <value>)", "{}"],
        "db.zadd.mapping tx.zadd.mapping": ["{<member>: <min>}", "{<member>: <min>, <member>: <min>}"],
        "amount count index start num rank maxlen offset": _NUMBERS,
        "end": ["-1", "-1", "0", "1"],
        "min max": ["0", "1", "2", "2.5", "float('inf')", "-float('inf')"],
        "nx xx gt lt ch keep_ttl cache desc withscores requeue running": ["True", "True", "False"],
        "priority n limit": ["1", "2", "9"],
        "ttl expires seconds": _TIMES,
        "lease": ["10_000", "20_000"],
        "if_version version": ["version(<key>)", "0"],
        "src dest": ["'LEFT'", "'RIGHT'"],
        "where": ["'BEFORE'", "'AFTER'"],
        "queue": ["<key>", "queue(<key>, type=<type>)"],
        "tenant group_key dedup_id reason": ["'x'", "'x'", "'y'", "b'x'"],
        "queue.produce_many.dedup_id": ["['x']", "['x', None, 'x']"],
        "group name": ["'default'", "'g'", "'g'"],
        "headers": ["{'h': '1'}", "{'i': '2', 'h': ''}"],
        "after": ["<message>"],
        "messages": ["[<message>]", "[<message>, <message>]"],
        "status": ["'waiting'", "'delayed'", "'running'"],
        "shard": ["0"],
        "settings": ["max_length=2", "max_in_flight=1", "max_in_flight_per_tenant=1", "retention=100_000"],
        "job": ["plain_job", "unique_job", "unique_job", "failing_job", "failing_job", "atomic_job"],
        "options": ["", "", "tenant=<tenant>", "tenant=<tenant>", "delay=<delay>", "<rare_options>", "<rare_options>"],
        "rare_options": [f"{name}=<{name}>" for name in ("priority", "dedup_id", "group_key", "headers", "expires")],
        "function": ["cached", "cached", "cached_by_key", "cached_by_app"],
    }.items()
    for name in names.split()
}

# Calls that no signature describes, or of whose result only a part is certain.
_TEMPLATES = {
    "key": ["sorted(db.scan(<prefix>), key=repr)", "(db.get_versioned(<key>) or [None])[0]"],
    "set": ["set(db.sscan_iter(<key>))"],
    "queue": ["queue(<key>, groups=['default', 'g']).groups()", "queue(<key>, groups=['g']).consume(0, group='g')"],
    "job": [
        *["<job>.using(<options>).enqueue(<value>)"] * 5,
        *["app.drain()", "app.drain()", "app.drain(delayed=True)"],
        "<job>.enqueue()",
        "<job>.enqueue_many([{'value': <value>}, {'value': <value>}])",
        "commit(lambda tx: <job>.using(<options>).enqueue_in(tx, <value>))",
        *["app.job_of(<id>).status(<id>)", "app.job_of(<id>).cancel(<id>)"],
        *["app.job_of(<id>).result(<id>, 0)"] * 3,
        *["<job>.queue.peek()", "failing_job.queue.dead_letters()", "failing_job.queue.redrive()"],
    ],
    "cached": [
        *["<function>(<value>)"] * 5,
        *["<function>(value=<value>)", "<function>()", "<function>.invalidate(<value>)", "<function>.cache_clear()"],
        *["cached_read(<key>)", "cached_read(<key>)", "db.set('k1', <value>)", "db.rpush('list', <value>)"],
        "db.lindex('list', 0)",
    ],
}

# As a worker does, the first `drain` declares the queues. The last steps show what the others have left.
_OPENINGS = {"job": ["app.drain()"], "queue": ["queue('q').produce_many([<value>, <value>], tenant=<tenant>)"]}
_ENDINGS = {
    "job": ["app.drain(delayed=True)"] * 3,
    "queue": ["queue('q').peek()", "queue('q').dead_letters()"],
    "key": ["db.get_many(['k1', 'k2', '{t}k3', '{t}k4'])"],
    "hash": ["db.hgetall('hash')"],
    "set": ["db.smembers('set')"],
    "zset": ["db.zrange('zset', 0, -1, withscores=True)"],
    "list": ["db.lrange('list', 0, -1)"],
}

# An argument at a limit: the names of parameters, the limits, and the expression for a size. Keys count towards a size
# in bytes, and so do the 5 bytes that encode the length of a value.
_CHEAP_EDGES = [
    ("key field tenant group_key dedup_id reason", "KEY_BYTES_MAX", "'n' * <size>"),
    ("group name", "QUEUE_NAME_BYTES_MAX", "'n' * <size>"),
    ("ttl expires delay seconds", "TTL_MS_MAX", "<size> / 1000"),
    ("lease", "LEASE_MS_MAX", "<size> / 1000"),
    ("amount", "INTEGER_MAX", "<size>"),
    ("priority", "PRIORITY_MAX", "<size>"),
    ("count num", "MEMBERS_MAX", "<size>"),
    ("n limit", "CONSUME_MAX", "<size>"),
    ("value payload", "INTEGER_KEYS_MAX", "dict.fromkeys(range(<size>))"),
]
_COSTLY_EDGES = [
    ("keys", "OPERATIONS_MAX", "names('k', <size>)"),
    ("keys", "OPERATIONS_MAX ATOMIC_MAX", "names('{t}k', <size>)"),
    ("db.set_many.mapping", "OPERATIONS_MAX", "dict.fromkeys(names('k', <size>), 1)"),
    ("db.set_many.mapping", "OPERATIONS_MAX ATOMIC_MAX", "dict.fromkeys(names('{t}k', <size>), 1)"),
    ("db.set_many.mapping", "SET_MANY_BYTES_MAX", "{'k1': bytes(8_000_000), 'k2': bytes(<size> - 8_000_014)}"),
    ("db.set_many.mapping", "SET_MANY_BYTES_MAX", "{'{t}k3': bytes(8_000_000), '{t}k4': bytes(<size> - 8_000_020)}"),
    ("mapping db.zadd.mapping tx.zadd.mapping", "MEMBERS_MAX ATOMIC_MAX", "dict.fromkeys(names('m', <size>), 1)"),
    ("fields members items", "MEMBERS_MAX ATOMIC_MAX", "*names('m', <size>)"),
    (_LISTS_OF_MEMBERS, "MEMBERS_MAX ATOMIC_MAX", "names('m', <size>)"),
    ("payloads", "PRODUCE_MAX", "names('m', <size>)"),
    ("db.set.value tx.set.value db.hset.value db.rpush.items payload", "VALUE_BYTES_MAX", "bytes(<size> - 5)"),
    ("db.sadd.members db.hset.field", "MEMBER_BYTES_MAX", "'m' * <size>"),
]
# Some of the many names exist already, so that a call has something to read, replace or remove.
_EXISTING = {
    "key": "db.set_many(dict.fromkeys(names('k', <size>)[::100] + names('{t}k', <size>)[::100], 0))",
    "hash": "[db.hset(key, mapping=dict.fromkeys(names('m', <size>)[::100], 0)) for key in ('hash', '{t}hash')]",
    "set": "[db.sadd(key, *names('m', <size>)[::100]) for key in ('set', '{t}set')]",
    "zset": "[db.zadd(key, dict.fromkeys(names('m', <size>)[::100], 0)) for key in ('zset', '{t}zset')]",
}
_LONG_LIST = "[db.rpush('list', *[1] * ((<size> + part) // 4)) for part in range(4)]"
# Sizes that no single argument has: the topic, the limit, and the steps.
_COSTLY_STEPS = [
    ("key", "TRANSACTION_STEPS_MAX", ["commit(lambda tx: any(tx.set(key, 1) for key in names('k', <size>)))"]),
    ("set", "VALUE_ITEMS_MAX", ["db.set('k1', [None] * <size>)"]),
    ("list", "SMALL_STEPS_MAX", ["commit(lambda tx: any(tx.rpush('list', 1) for _ in range(<size>)))"]),
    ("list", "REMOVAL_WORK_MAX", [_LONG_LIST, "db.lrem('list', 0, 1)"]),
    ("list", "REMOVAL_WORK_MAX", [_LONG_LIST, "commit(lambda tx: tx.lrem('list', 0, 1))"]),
]
_STEPS = 20


class _Writer:
    """Draws the steps of one program."""

    def __init__(self, name: str, releases: Sequence[Interface], topic: str | None = None) -> None:
        self._name, self._releases = name, releases
        self._random = random = Random(name)
        self.topic = topic or random.choice([*_TOPICS, "list", "list", "queue", "job"])
        self._kind = random.choice([*_VALUES, "Any", "Item"])
        self._values = [value for row in random.choices(_VALUES[self._kind], k=random.randint(1, 2)) for value in row]
        self._methods = [method for method in _methods(releases) if self._is_in_topic(method)]
        self._methods += [method for method in self._methods if self._takes_values(method)] * 2
        self._methods += [method for method in self._methods if _FILLING.fullmatch(method)]
        # A comparison ends at an option with another effect, so some programs have few options.
        self._option_share = random.choice([0.03, 0.2, 0.3])
        self._steps: list[Step] = []
        self._client = random.randrange(2)

    def _is_in_topic(self, method: str) -> bool:
        if self.topic in ("hash", "set", "zset", "list") and _FOR_ANY_KEY.fullmatch(method):
            return not method.startswith("queue.") and self._random.random() < 0.3
        return _topic_of(method) == self.topic

    def _takes_values(self, method: str) -> bool:
        names = {name for one in self._releases for name, _, _ in one.signatures.get(method, ())}
        return bool(names & {"value", "item", "items", "payload", "payloads", "mapping", "members", "message"})

    def program(self) -> Program:
        return Program(self._name, self._kind, self._steps)

    def add(self, template: str) -> str:
        """Add a step, and return the name of its result."""
        if "<id>" in template:
            job_id = self._earlier(r"\w+_job\S*\.enqueue(_many)?\(") or self.add("<job>.enqueue(<value>)")
            template = template.replace("<id>", f"one({job_id})")
        call = re.sub(r"<(\w+)>", lambda hole: self._argument(hole[1]), template)
        probes = [f"key_state({key!r})" for key in _KEYS if repr(key) in call]
        probes += ["queue_state('q')"] if "'q'" in call else []
        probes += [f"queue_state('app.{job}')" for job in re.findall(r"\b\w+_job\b", call)]
        probes += ["db.count()"] if re.search(r"names\(|_prefix\(|cached", call) else []
        self._steps.append(Step(self._client, f"r{len(self._steps)}", call, probes))
        return self._steps[-1].name

    def add_some(self, count: int) -> None:
        for _ in range(count):
            if self._random.random() < 0.3:
                self._client = 1 - self._client
            templates = _TEMPLATES.get(self.topic, [])
            if self._methods and self.topic != "queue" and self._random.random() < 0.02:
                self.add("lapse(<key>)")
            elif (choice := self._random.choice([*self._methods, *templates])) in templates:
                self.add(choice)
            elif choice.startswith("tx."):
                # A call of `db` among the steps can cause a conflict.
                others = [one for one in self._methods if one.startswith("tx.") or _FILLING.fullmatch(one)]
                methods = [choice, *self._random.choices(others, k=self._random.choice([0, 0, 1, 2]))]
                self.add(f"commit(lambda tx: [{', '.join(map(self.call, methods))}])")
            else:
                self.add(self.call(choice))

    def call(self, method: str, given: Mapping[str, str] | None = None) -> str:
        """Return a call of a method. If an argument is `given`, the others are plain, so that it decides."""
        signatures = [one.signatures[method] for one in self._releases if method in one.signatures]
        arguments = []
        for name, kind, has_default in self._random.choice(signatures):
            is_usual = method.endswith(".hset") and name in ("field", "value") and "mapping" not in (given or ())
            if given and name in given:
                value = given[name]
            elif name == "timeout" and ".consume" in method:
                value = "0"
            elif name in _LEFT_OUT_OPTIONS or (name == "more" and given):
                continue
            elif not has_default or is_usual:
                value = self._argument(name, method, is_plain=bool(given))
            elif given or self._random.random() > self._option_share * (2.5 if name in _MAIN_OPTIONS else 1):
                continue
            else:
                value = "None" if self._random.random() < 0.15 else self._argument(name, method)
            arguments.append(f"{name}={value}" if has_default or kind == "KEYWORD_ONLY" else value)
        typed = "" if given else self._random.choice(["", f", type={self._kind}"])
        return f"{method.replace('queue.', f'queue(<key>{typed}).')}({', '.join(arguments)})"

    def _argument(self, name: str, method: str = "", *, is_plain: bool = True) -> str:
        edges = [edge for edge in _CHEAP_EDGES if name in edge[0].split()]
        if edges and not is_plain and self._random.random() < 0.04:
            _, limit, template = self._random.choice(edges)
            return template.replace("<size>", str(self._random.choice(_sizes(limit, self._releases))))
        match name:
            case "key":
                is_stray = self.topic != "queue" and self._random.random() < 0.03
                key = self._random.choice(_KEYS if is_stray else _TOPICS[self.topic][1])
                return repr(key.encode() if self._random.random() < 0.03 and not is_plain else key)
            case "delay":  # messages of two steps must not become due in the same millisecond
                return str(self._random.choice([0, 100_000 + len(self._steps), 300_000 + len(self._steps)]))
            case "type":
                return self._kind
            case "value" if self._random.random() < 0.25:
                read = r"db\.(get|pop|hget|lindex|lrange|[lr]pop|lmove)\(|cached\w*\(|queue.*\)\.(consume|peek)"
                return f"value_of({earlier})" if (earlier := self._earlier(read)) else self._values[0]
            case "value":
                return self._random.choice(self._values)
            case "message":
                return f"one({self._message(is_settled=bool(re.search('ack|release|extend', method)))})"
        choices = _ARGUMENTS.get(f"{method}.{name}") or _ARGUMENTS.get(name)
        assert choices, f"add values for the parameter {name!r} of {method} to _ARGUMENTS in {__file__}"
        return re.sub(r"<(\w+)>", lambda hole: self._argument(hole[1], method), self._random.choice(choices))

    def _message(self, *, is_settled: bool) -> str:
        """Return the name of a result that probably has a message. Add steps for it if there is none."""
        earlier = self._earlier(rf"queue.*\)\.({'consume' if is_settled else 'consume|produce|submit|dead_letters'})")
        if earlier and self._random.random() < 0.5:
            return earlier
        self.add(self.call("queue.produce"))
        message = self.add("queue('q').consume(0)")
        if not is_settled and self._random.random() < 0.5:
            self.add(f"queue('q').nack({message}, requeue=False)")
        return message

    def _earlier(self, pattern: str) -> str | None:
        """Return the name of one of the latest results that this client has got from such a call."""
        names = [step.name for step in self._steps if step.client == self._client and re.match(pattern, step.call)]
        return self._random.choice(names[-2:]) if names else None


def _methods(releases: Sequence[Interface]) -> list[str]:
    return sorted({method for one in releases for method in one.signatures if not _LEFT_OUT.fullmatch(method)})


def _topic_of(method: str) -> str:
    return next(topic for topic, (pattern, _) in _TOPICS.items() if re.fullmatch(pattern, method))


def _sizes(limits: str, releases: Sequence[Interface]) -> list[int]:
    """Return the sizes on both sides of the named limits, in each release that has them."""
    values = {one.limits[limit] for one in releases for limit in limits.split() if limit in one.limits}
    assert values, f"no release has the limit {limits}"
    return sorted({value + beyond for value in values for beyond in (0, 1)})


def random_programs(releases: Sequence[Interface], seed: int, count: int) -> Iterator[Program]:
    for number in range(count):
        writer = _Writer(f"{seed}-{number}", releases)
        for template in _OPENINGS.get(writer.topic, ()):
            writer.add(template)
        writer.add_some(_STEPS)
        for template in _ENDINGS.get(writer.topic, ()):
            writer.add(template)
        yield writer.program()


def large_programs(releases: Sequence[Interface], seed: int) -> Iterator[Program]:
    """Yield a program for each side of each limit that is too costly to be left to chance."""
    cases = [(topic, limit, "", "", templates) for topic, limit, templates in _COSTLY_STEPS]
    for method in _methods(releases):
        for name in dict.fromkeys(name for one in releases for name, _, _ in one.signatures.get(method, ())):
            exact = f"{method}.{name}"
            wanted = {exact} if exact in _ARGUMENTS else {exact, name}
            edges = [(limit, template) for names, limit, template in _COSTLY_EDGES if wanted & set(names.split())]
            cases += [(_topic_of(method), limit, method, name, [template]) for limit, template in edges]
    for number, (topic, limit, method, name, templates) in enumerate(cases):
        for size in _sizes(limit, releases):
            writer = _Writer(f"{seed}-large-{number}-{size}", releases, topic)
            if topic in _EXISTING and "names(" in templates[0]:
                writer.add(_EXISTING[topic].replace("<size>", str(size)))
            for template in templates:
                text = template.replace("<size>", str(size))
                call = writer.call(method, {name: text}) if method else text
                writer.add(f"commit(lambda tx: {call})" if method.startswith("tx.") else call)
            writer.add_some(3)
            yield writer.program()
