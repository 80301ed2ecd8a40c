"""Searches an order of one key's operations that explains all results.

A depth-first search with backtracking (Wing and Gong), which visits each configuration once: the set of operations that
have taken effect, and the state (Lowe). A write takes effect as late as possible: when it, or a concurrent operation,
returns. A read takes effect as soon as its result matches. So the size of a configuration does not depend on the length
of the history. `Search` lists the rules that skip configurations.

A state is (value, version); `ABSENT` if the key does not exist. A version is unknown until a result names it. Until
then, the state has a frozenset of versions that are ruled out, at first `UNKNOWN_VERSION`.

A `Step` is an operation with its result. Its effect is `function(state, argument, result)`, which returns the next
state, or None if the result is not possible in this state. Operations with an unknown outcome also return None if
they would change nothing, as they may never take effect. `Search` checks that each version is used only once.

A `Timeline` prepares the history for the search: a list of events, and the operations in progress at each.
An event is the number of an operation at its start, and the complement (`~number`) at its end. Open operations, whose
outcome is unknown, have no end; open reads are left out. Rules for open writes keep the search small:

- Equal ones are interchangeable after both have begun. They form an `OpenGroup` and are used in order.
- An open write only takes effect if a later operation can observe it. In a *plain* history, with only unconditional
  sets and deletes, and reads of values, only a read of its value can. Otherwise the existence of the key and the
  results of increments count too.

Sources: J. M. Wing and C. Gong, "Testing and Verifying Concurrent Objects", J. Parallel Distrib. Comput. 17 (1993).
G. Lowe, "Testing for Linearizability", Concurrency and Computation: Practice and Experience 29 (2017).
"""

from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from typing import Any, Final, NamedTuple, TypeAlias

from tests.checkers.history import Ending, History, Kind

State: TypeAlias = tuple[Hashable, Hashable]
Effect: TypeAlias = Callable[[State, Any, Any], State | None]

UNKNOWN_VERSION: Final[frozenset[Hashable]] = frozenset()
ABSENT: Final[State] = (None, 0)


class Undecided(AssertionError):
    """A check reached `max_steps` without a result. The test has neither passed nor found a violation."""


class Step(NamedTuple):
    """An operation with its result."""

    effect: Effect
    argument: Any = None
    result: Any = None


# -- steps that change nothing ----------------------------------------------------------------------------------


def read(state: State, value: Any, _: Any) -> State | None:
    """GET returned `value`; None if the key did not exist."""
    current, _ = state
    return state if current == value else None


def present(state: State, _: Any, __: Any) -> State | None:
    """The result shows that the key existed."""
    current, _ = state
    return None if current is None else state


def read_version(state: State, value: Any, version: Any) -> State | None:
    """GET_VERSIONED returned `value` and `version`."""
    current, _ = state
    return _held(state, version) if current == value else None


def other_version(state: State, version: Any, _: Any) -> State | None:
    """The result shows that the key had another version."""
    current, held = state
    if isinstance(held, frozenset):
        return state if version in held else (current, held | {version})
    return None if held == version else state


def impossible(state: State, _: Any, __: Any) -> State | None:
    """The operation never returns this result."""
    return None


# -- steps that change something --------------------------------------------------------------------------------


def write(state: State, value: Any, _: Any) -> State | None:
    """The key was set without a condition."""
    return (value, UNKNOWN_VERSION)


def write_absent(state: State, value: Any, _: Any) -> State | None:
    """The key was set and did not exist before."""
    current, _ = state
    return (value, UNKNOWN_VERSION) if current is None else None


def write_present(state: State, value: Any, _: Any) -> State | None:
    """The key was set and existed before."""
    current, _ = state
    return None if current is None else (value, UNKNOWN_VERSION)


def write_version(state: State, value: Any, version: Any) -> State | None:
    """The key was set and had this version before."""
    return (value, UNKNOWN_VERSION) if _held(state, version) is not None else None


def remove(state: State, _: Any, __: Any) -> State | None:
    """The key was deleted."""
    current, _ = state
    return None if current is None else ABSENT


def add(state: State, amount: Any, _: Any) -> State | None:
    """The counter was incremented to an unknown total."""
    current, _ = state
    before = 0 if current is None else current
    return (before + amount, UNKNOWN_VERSION) if type(before) is int else None


def add_to(state: State, amount: Any, total: Any) -> State | None:
    """The counter was incremented to `total`."""
    current, _ = state
    before = 0 if current is None else current
    return (total, UNKNOWN_VERSION) if type(before) is int and before + amount == total else None


PURE: Final = frozenset((read, present, read_version, other_version, impossible))
"""Effects that change neither value nor version. They may reveal the version."""

OBSERVING: Final = frozenset((read, read_version))
"""Effects that are possible for one value only."""

_NAMING: Final = frozenset((read_version, write_version))


def _held(state: State, version: Any) -> State | None:
    """Return the state with this version, or None if it has another one."""
    current, held = state
    if isinstance(held, frozenset):
        return None if version in held else (current, version)
    return state if held == version else None


def named_version(step: Step) -> Hashable:
    """Return the version that the result of a step reveals, or None."""
    return step.result if step.effect in _NAMING else None


def completed_step(kind: Kind, argument: Any, result: Any) -> Step:
    """Return the step of an operation with a result."""
    match kind:
        case Kind.GET:
            return Step(read, result)
        case Kind.GET_VERSIONED:
            return _get_versioned_step(result)
        case Kind.INCR:
            return Step(add_to, argument, result) if type(result) is int else Step(impossible)
        case _ if type(result) is not bool:
            return Step(impossible)
        case Kind.EXISTS:
            return Step(present) if result else Step(read, None)
        case Kind.DELETE:
            return Step(remove) if result else Step(read, None)
        case _ if result:
            return open_step(kind, argument)
        case Kind.SET_NX:
            return Step(present)
        case Kind.SET_XX:
            return Step(read, None)
        case Kind.SET_IF_VERSION:
            _, version = argument
            return Step(present) if version == 0 else Step(other_version, version)
        case _:
            return Step(impossible)


def _get_versioned_step(result: Any) -> Step:
    if result is None:
        return Step(read, None)
    if not isinstance(result, tuple) or len(result) != 2:
        return Step(impossible)
    value, version = result
    return Step(impossible) if value is None or version in (None, 0) else Step(read_version, value, version)


def open_step(kind: Kind, argument: Any) -> Step:
    """Return the step of a write with an unknown outcome."""
    match kind:
        case Kind.SET:
            return Step(write, argument)
        case Kind.SET_NX:
            return Step(write_absent, argument)
        case Kind.SET_XX:
            return Step(write_present, argument)
        case Kind.SET_IF_VERSION:
            value, version = argument
            return Step(write_absent, value) if version == 0 else Step(write_version, value, version)
        case Kind.DELETE:
            return Step(remove)
        case Kind.INCR:
            return Step(add, argument)
        case _:
            return Step(impossible)


BUSY: Final = 0
IDLE: Final = 1
SETTLED: Final = 2

_READING: Final = (Kind.GET, Kind.GET_VERSIONED, Kind.EXISTS)
_VERSIONED: Final = frozenset((read_version, write_version, other_version))
_SEEING_PRESENCE: Final = frozenset(
    (
        *(present, remove, write_present),
        *(other_version, write_version),
    )
)
_PLAIN: Final = frozenset((write, remove, read, read_version, impossible))


class _Unread:
    """Stands for all values that no operation returned."""

    def __repr__(self) -> str:
        return "(a value that was never read)"


_UNREAD: Final = _Unread()


class OpenGroup(NamedTuple):
    """Equal open writes: (event at which it began, its bit), in order."""

    step: Step
    members: list[tuple[int, int]]


class Timeline:
    """The events of one key. Lists are indexed by operation number, or by event if their name ends in `_at`."""

    def __init__(self, history: History, tokens: Iterable[int]) -> None:
        self.tokens: list[int] = []
        self.steps: list[Step] = []
        self.is_open: list[bool] = []
        for token in tokens:
            row = history.row(token)
            kind, _, argument = row.operation
            if row.ending == Ending.ENDED:
                self._add(token, completed_step(kind, argument, row.result), is_open=False)
            elif row.ending == Ending.OPEN and kind not in _READING:
                self._add(token, open_step(kind, argument), is_open=True)
        self._merge_unread_values()
        self.is_pure = [step.effect in PURE for step in self.steps]
        self.named = [named_version(step) for step in self.steps]
        self.has_versions = any(step.effect in _VERSIONED for step in self.steps)
        self.is_plain = all(
            step.effect in _PLAIN and not (step.effect is remove and not is_open)
            for step, is_open in zip(self.steps, self.is_open, strict=True)
        )
        seen = {step.argument for step in self.steps if step.effect in OBSERVING}
        self.is_unread_set = [
            self.is_plain and step.effect is write and step.argument not in seen for step in self.steps
        ]
        """Sets whose value was never read: in a plain history they can take effect anywhere between others."""
        marks = [(history.begun(token), number) for number, token in enumerate(self.tokens)]
        marks += [
            (history.ended(token), ~number) for number, token in enumerate(self.tokens) if not self.is_open[number]
        ]
        marks.sort()
        self.events = [event for _, event in marks]
        self.bits = [0] * len(self.tokens)
        self.others_at: list[tuple[int, ...]] = [()] * len(self.events)
        """At the end of an operation: the other ones in progress, without open ones."""
        self.rest_at = bytearray(len(self.events))
        """BUSY; IDLE if no operation is in progress afterwards, except open ones; or SETTLED if, in addition, the last
        operation ran alone and determines the state, so that earlier ones do not matter."""
        self.first_open_at = len(self.events)
        self.first_revealed: dict[Hashable, int] = {}
        """By version: the first event at which an operation that revealed it ended."""
        self._lay_out()
        self.open_groups: dict[Step, OpenGroup] = {}
        amounts = [step.argument for step in self.steps if step.effect is add]
        self._open_sums = (
            sum(amount for amount in amounts if amount < 0),
            sum(amount for amount in amounts if amount > 0),
        )
        self.open_named: dict[Hashable, int] = {}
        """By version: the bits of open writes with this version as their condition."""
        self._group_open()

    def _add(self, token: int, step: Step, *, is_open: bool) -> None:
        self.tokens.append(token)
        self.steps.append(step)
        self.is_open.append(is_open)

    def _merge_unread_values(self) -> None:
        seen: dict[Any, None] = {}
        for step in self.steps:
            if step.effect in OBSERVING:
                seen[step.argument] = None
            elif step.effect in (add, add_to):
                return  # the total of an increment reveals the value before
        for number, step in enumerate(self.steps):
            if self.is_open[number] and step.effect is not remove and step.argument not in seen:
                self.steps[number] = step._replace(argument=_UNREAD)

    def _lay_out(self) -> None:
        """Give each operation a bit that is unique while it is in progress, and fill the lists by event."""
        active: dict[int, None] = {}
        free: list[int] = []
        for at, event in enumerate(self.events):
            number = event if event >= 0 else ~event
            if self.is_open[number]:
                self.first_open_at = min(self.first_open_at, at)
            elif event >= 0:
                self.bits[number] = free.pop() if free else 1 << len(active)
                active[number] = None
            else:
                del active[number]
                free.append(self.bits[number])
                self.others_at[at] = tuple(active)
                if not active:
                    self.rest_at[at] = SETTLED if self._settles(at, number) else IDLE
                if self.named[number] is not None:
                    self.first_revealed.setdefault(self.named[number], at)

    def _settles(self, at: int, number: int) -> bool:
        alone = self.events[at - 1] == number and (at < 2 or self.rest_at[at - 2] != BUSY)
        is_known = not self.is_pure[number] or (self.steps[number].effect is read and not self.has_versions)
        return alone and is_known

    def _group_open(self) -> None:
        bit = 1
        for at, event in enumerate(self.events):
            if event >= 0 and self.is_open[event]:
                step = self.steps[event]
                self.open_groups.setdefault(step, OpenGroup(step, [])).members.append((at, bit))
                if self.named[event] is not None:
                    self.open_named[self.named[event]] = self.open_named.get(self.named[event], 0) | bit
                bit <<= 1

    def needed_until(self, until: int) -> dict[Hashable, int]:
        """Return, for each value that is written only once, the event at which its last reader began.

        Only readers that end before event `until` count.
        """
        if any(step.effect is add for step in self.steps):
            return {}  # its total is unknown
        writes = Counter(step.result if step.effect is add_to else step.argument for step in self._writes())
        begun_at: dict[int, int] = {}
        needed: dict[Hashable, int] = {}
        for at, event in enumerate(self.events[:until]):
            if event >= 0:
                begun_at[event] = at
            elif (value := _wanted_value(self.steps[~event])) not in (None, 0) and writes[value] == 1:
                needed[value] = max(begun_at[~event], needed.get(value, 0))
        return needed

    def first_unwritten_read(self) -> int | None:
        """Return the first event at which an operation returned a value that was never written, or None."""
        if any(step.effect is add for step in self.steps):
            return None
        written = {
            None,
            0,
            *(step.result if step.effect is add_to else step.argument for step in self._writes()),
        }
        for at, event in enumerate(self.events):
            if event < 0 and _wanted_value(self.steps[~event]) not in written:
                return at
        return None

    def _writes(self) -> Iterator[Step]:
        return (step for step in self.steps if step.effect not in PURE and step.effect is not remove)

    def wanted(self, waiting: Sequence[Step]) -> list[OpenGroup]:
        """Return the open writes that can matter to one of these steps, directly or through each other."""
        values = dict.fromkeys(_wanted_value(step) for step in waiting)
        if self.is_plain:
            steps = (Step(remove) if value is None else Step(write, value) for value in values)
            return [self.open_groups[step] for step in steps if step in self.open_groups]
        min_sum, max_sum = self._open_sums
        numbers = [value for value in values if type(value) is int]

        def is_wanted(step: Step) -> bool:
            value = step.argument
            if step.effect in (add, remove) or value in values:
                return True
            return type(value) is int and any(min_sum <= number - value <= max_sum for number in numbers)

        groups = list(self.open_groups.values())
        found = [group for group in groups if is_wanted(group.step)]
        presence = any(step.effect in _SEEING_PRESENCE for step in waiting)
        if presence or any(group.step.effect in _SEEING_PRESENCE - {remove} for group in found):
            return groups
        return found


def _wanted_value(step: Step) -> Hashable:
    """Return the value that the key must have before a step, or None."""
    value: Hashable = None
    if step.effect in OBSERVING:
        value = step.argument
    elif step.effect is add_to:
        value = step.result - step.argument
    return value


Configuration: TypeAlias = tuple[int, State, int, int, bool]
"""(next event, state, bits of concurrent operations that took effect, bits of writes with an unknown outcome that did,
whether the operation that returns at this event was tried first already, so that the others are next)."""

START: Final[Configuration] = (0, ABSENT, 0, 0, False)


class Search:
    """A search over the first `until` events of a timeline, from the configuration `start`.

    `max_steps` limits the number of configurations, beyond one per event. These rules skip configurations without
    missing an order ("open" writes have an unknown outcome):

    - Of two configurations that differ only in the open writes used, the one with fewer covers the other.
    - Open writes are used only where `Timeline.wanted` finds that they can matter.
    - A value that was written only once is not overwritten before its last reader has begun.
    - If only values are observed, a set whose value is never read can take effect directly before any other one.
    - If an operation ran alone and determines the state, and no open write was used, all earlier choices are final.
    """

    def __init__(
        self, timeline: Timeline, max_steps: int, until: int | None = None, start: Configuration = START
    ) -> None:
        self._timeline = timeline
        self._until = len(timeline.events) if until is None else until
        self._steps_left = max_steps + self._until
        self._stack: list[Configuration] = [start]
        self._known: dict[tuple[int, int, State], list[int]] = {}
        self.settled = start
        """The last configuration that is part of an order if there is any."""
        self.furthest = 0
        """The last event that was reached and not passed. It may be passed in a search that ends earlier."""
        self._needed_until = timeline.needed_until(self._until)
        self._last_states: dict[State, None] | None = None

    def succeeds(self) -> bool:
        """Return whether a valid order exists.

        Raises:
            Undecided: the search reached `max_steps`.
        """
        while self._stack:
            at, state, done, used, is_first_tried = self._stack.pop()
            if is_first_tried:
                self._expand(at, state, done, used)
            elif self._follow(at, state, done, used):
                return True
        return False

    def last_states(self) -> list[State]:
        """Return all states that the key can have after the events.

        Raises:
            Undecided: the search reached `max_steps`.
        """
        self._last_states = {}
        self.succeeds()
        return list(self._last_states)

    def _follow(self, at: int, state: State, done: int, used: int) -> bool:
        """Pass events until none can be passed. Return whether the end was reached."""
        timeline = self._timeline
        events, steps, bits, is_pure = timeline.events, timeline.steps, timeline.bits, timeline.is_pure
        while at < self._until:
            number = events[at]
            if number >= 0:
                if is_pure[number]:
                    step = steps[number]
                    if step.effect(state, step.argument, step.result) is state:
                        done |= bits[number]
                at += 1
                continue
            if done & bits[~number]:
                done ^= bits[~number]
            else:
                passed = self._pass(~number, at, state, done, used)
                if passed is None:
                    break
                state, done = passed
            if timeline.rest_at[at] and self._rests(at, state, used):
                break
            if not self._stack:
                self._known.clear()  # the search does not return to earlier events
            at += 1
        else:
            if self._last_states is None:
                return True
            self._last_states[state] = None
        self.furthest = max(self.furthest, at)
        return False

    def _pass(self, number: int, at: int, state: State, done: int, used: int) -> tuple[State, int] | None:
        """Apply an operation directly before it returns. Return the next state and `done`, or None if impossible.

        Alternatives are pushed on the stack.
        """
        timeline = self._timeline
        step = timeline.steps[number]
        if not timeline.others_at[at]:
            is_open_useful = timeline.is_pure[number] or not timeline.is_plain
            if at < timeline.first_open_at or not is_open_useful:
                after = self._apply(step, at, state, done, used)
                return None if after is None else (after, done)
        if self._is_known(at, state, done, used):
            return None
        after = self._apply(step, at, state, done, used)
        if after is None:
            self._expand(at, state, done, used)
            return None
        self._stack.append((at, state, done, used, True))
        return after, self._with_pure(at, after, done, used) & ~timeline.bits[number]

    def _rests(self, at: int, state: State, used: int) -> bool:
        """Handle an event after which no operation is in progress. Return whether the search was here before."""
        if self._timeline.rest_at[at] == SETTLED and not used:
            self._stack.clear()
            self.settled = (at + 1, state, 0, 0, False)
            return False
        return bool(self._stack) and self._is_known(at + 1, state, 0, used)

    def _is_known(self, at: int, state: State, done: int, used: int) -> bool:
        """Return whether a configuration that covers this one was visited before. If not, store this one."""
        self._steps_left -= 1
        if self._steps_left < 0:
            raise Undecided(f"the search reached max_steps at event {at} of {self._until}")
        met = self._known.setdefault((at, done, state), [])
        if any(not other & ~used for other in met):
            return True
        met.append(used)
        return False

    def _expand(self, at: int, state: State, done: int, used: int) -> None:
        """Push the other operations that can take effect before an event, the most promising ones last."""
        timeline = self._timeline
        ending = ~timeline.events[at]
        promising: list[Configuration] = []

        def consider(after: State, done: int, used: int) -> None:
            done = self._with_pure(at, after, done, used)
            explains = (
                done & timeline.bits[ending] or self._apply(timeline.steps[ending], at, after, done, used) is not None
            )
            (promising if explains else self._stack).append((at, after, done, used, False))
            self._steps_left -= 1

        for group in self._open_groups(at, done):
            bit = next((bit for begun_at, bit in group.members if not used & bit and begun_at < at), 0)
            after = self._apply(group.step, at, state, done, used) if bit else None
            if after is not None and after != state:
                consider(after, done, used | bit)
        for number in timeline.others_at[at]:
            if not done & timeline.bits[number]:
                after = self._apply(timeline.steps[number], at, state, done, used)
                if after is not None:
                    consider(after, done | timeline.bits[number], used)
        self._stack += promising

    def _open_groups(self, at: int, done: int) -> Iterable[OpenGroup]:
        """Return the open writes that can matter to the operations in progress."""
        timeline = self._timeline
        if not timeline.open_groups:
            return ()
        around = (~timeline.events[at], *timeline.others_at[at])
        return timeline.wanted([timeline.steps[number] for number in around if not done & timeline.bits[number]])

    def _apply(self, step: Step, at: int, state: State, done: int, used: int) -> State | None:
        """Return the state after a step, or None if the step is not possible."""
        after = step.effect(state, step.argument, step.result)
        if after is None:
            return None
        (value, version_before), (value_after, _) = state, after
        if self._needed_until.get(value, at) > at and value_after != value:
            return None  # a later operation reads this value, and no other one writes it
        if self._timeline.has_versions and isinstance(version_before, frozenset):
            if step.effect is other_version and self._is_revealed(step.argument, at, done, used):
                return state  # the version belongs to an earlier write
            version = named_version(step)
            if version is not None and self._is_revealed(version, at, done, used):
                return None
        return after

    def _is_revealed(self, version: object, at: int, done: int, used: int) -> bool:
        """Return whether an operation that has taken effect revealed this version."""
        timeline = self._timeline
        if timeline.first_revealed.get(version, at) < at or timeline.open_named.get(version, 0) & used:
            return True
        around = (~timeline.events[at], *timeline.others_at[at])
        return any(done & timeline.bits[number] and timeline.named[number] == version for number in around)

    def _with_pure(self, at: int, state: State, done: int, used: int) -> int:
        """Return `done` with all operations in progress that can take effect here without changing the state."""
        timeline = self._timeline
        _, version = state
        if version == UNKNOWN_VERSION and self._last_states is None:
            for number in (~timeline.events[at], *timeline.others_at[at]):
                if timeline.is_unread_set[number]:
                    done |= timeline.bits[number]
        for number in (~timeline.events[at], *timeline.others_at[at]):
            is_due = timeline.is_pure[number] and not done & timeline.bits[number]
            if is_due and self._apply(timeline.steps[number], at, state, done, used) is state:
                done |= timeline.bits[number]
        return done
