"""The promises of the week. Each check compares the journal with the store or the events, and yields violations."""

import math
from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import pairwise
from typing import NamedTuple

from tests.integration.faults.week.journal import FULL, LATE, OK, UNAVAILABLE, UNKNOWN, Entry, select
from tests.integration.faults.week.plan import WORKERS_AWAY, Event

STEADY_CALLS = ("browse", "login", "order", "inquire", "mail", "restock", "announce", "notify", "audit", "view")
STEADY_CALLS += ("chat", "submit", "ship", "shelve", "append")
CALLS = (*STEADY_CALLS, "crawl")
COMPLETE_COMPARISON_EVERY_S = 60.0  # on average; none is complete while a node is down or catches up
COUNT_IN_BACKUP = 1_000_000  # more than a visitor reaches by itself
DIRECT_PART_MIN = 0.25  # after a deployment, a restart or a late reply, reads take the ordinary way for a while
FAILED_PART_MAX = 0.05
JANITOR_LEASE_S = 4
MISSED_PART_MAX = 0.75
OVERTAKEN_PART_MAX = 0.2  # a delivery whose reply is lost goes back into the queue, and counts as no attempt
PAUSE_MAX_S = 45.0  # more than the lease of a lock or a message
RESIDENT_MAX_MIB = 256  # what docs/how-to/memory.md tells to give a small node
ZONES = 3
_ALERT_LINGERS_S = 45.0
_LOOKS_BACK_S = {"GimmalWritesRefused": 300.0}


class Contents(NamedTuple):
    """What a cluster holds: how often each job has taken effect, results, intact sessions, and the jobs of RQ."""

    applied: dict[str, int]
    receipt_by_id: dict[str, str]
    sessions: set[str]
    mails: set[str]
    invoice_by_name: dict[str, int]
    apologies: dict[str, int]  # by the order and the id of the dead job
    members: int | None  # the steps that the long job has counted, once it has ended
    digest_by_shelf: dict[str, str]


class Layout(NamedTuple):
    """Where the cluster has its voters, and the replicas of each partition. All are names of nodes."""

    zone_by_node: dict[str, str]
    voters: tuple[str, ...]
    replicas: list[tuple[str, ...]]


class Visit(NamedTuple):
    """What an increment has returned, at a site where a backup is restored."""

    counter: str
    result: int


def violations_of_week(journal: list[Entry], events: list[Event], contents: Contents) -> list[str]:
    return [
        *jobs_take_effect_once(journal, contents),
        *readers_form_one_order(journal, contents),
        *the_long_job_takes_each_step(journal, contents),
        *each_death_has_one_apology(journal, contents),
        *jobs_have_met_faults(journal),
        *a_backup_has_met_writes(journal),
        *sessions_stay(journal, contents),
        *violations_of_shelves(journal, contents),
        *each_shelf_is_read(journal, contents),
        *_listed("reads have missed a confirmed write", _names(journal, "stale read", OK)),
        *the_quiet_consumer_keeps_its_messages(journal),
        *_listed("accepted jobs of RQ have not run", unsent_mails(journal)),
        *late_jobs_run(journal),
        *task_groups_leave_their_consumer_working(journal),
        *tenants_share_the_workers(journal),
        *the_cache_saves_work(journal),
        *the_lock_has_one_holder(journal),
        *there_is_one_janitor(journal),
        *news_arrive_or_leave_a_gap(journal),
        *calls_fail_only_for_a_reason(journal, events),
        *nothing_stands_still(journal, events),
        *alerts_match_events(journal, events),
        *replicas_stay_equal(journal, events),
        *nodes_fit_their_machines(journal),
    ]


def violations_of_backup(before: list[Entry], restored: Contents) -> list[str]:
    """`before` is the journal at the start of the backup, with the dead letters that the backup has."""
    return [
        *jobs_take_effect_once(before, restored),
        *readers_form_one_order(before, restored),
        *the_long_job_takes_each_step(before, restored),
        *each_death_has_one_apology(before, restored),
        *sessions_stay(before, restored),
        *_listed("waiting jobs of RQ are missing", unsent_mails(before) - restored.mails),
    ]


def violations_of_order(restored: set[int]) -> list[str]:
    """Check that a backup is one instant, by the writes 0, 1, 2, ... of which each began after the one before it.

    The first one had returned before the backup began. With any other, it must also have all earlier ones.
    """
    missing = set(range(max(restored, default=0) + 1)) - restored
    return list(_listed("writes from before the instant of the backup are missing", map(str, missing)))


def violations_of_restore(visits: list[Visit]) -> list[str]:
    """Check that one client has counted up from 0, and from one instant on from the values of the backup."""
    first = next((index for index, one in enumerate(visits) if one.result > COUNT_IN_BACKUP), len(visits))
    if not 0 < first < len(visits):
        return ["a client has not written both before and after the restore"]
    wrong = []
    for start, part in ((0, visits[:first]), (COUNT_IN_BACKUP, visits[first:])):
        counts: Counter[str] = Counter()
        for counter, result in part:
            counts[counter] += 1
            if result != start + counts[counter]:
                wrong.append(f"{counter} with {result} for {start + counts[counter]}")
    return list(_listed("writes have met neither the old data nor the whole backup", wrong))


def violations_of_shelves(journal: list[Entry], contents: Contents, since_s: float = math.inf) -> list[str]:
    """Check that each shelf is as the last write has left it that was confirmed by `since_s`, or as a later one has."""
    confirmed = {one.name: one for one in select(journal, "shelf has") if one.at_s < since_s}
    begun = select(journal, "shelf may have") if since_s < math.inf else []  # at the end, no call is on its way
    later = [one for one in begun if one.at_s > confirmed[one.name].at_s]
    allowed = {(one.name, one.detail) for one in (*confirmed.values(), *later)}
    wrong = (name for name, digest in contents.digest_by_shelf.items() if (name, digest) not in allowed)
    return list(_listed("shelves do not have what was confirmed", wrong))


def violations_of_zones(layout: Layout) -> list[str]:
    """Check that any one zone could fail. That is promised only once replicas and votes have moved."""
    zone_by_node = layout.zone_by_node
    votes = Counter(zone_by_node[voter] for voter in layout.voters)
    zones_of_partitions = [sorted(zone_by_node[node] for node in replicas) for replicas in layout.replicas]
    return [
        *_listed("nodes have no zone", (node for node, zone in zone_by_node.items() if not zone)),
        *_listed(
            f"partitions do not have one replica in each of {ZONES} zones",
            (
                f"{number} in {' '.join(zones)}"
                for number, zones in enumerate(zones_of_partitions)
                if not len(zones) == len(set(zones)) == ZONES
            ),
        ),
        *(f"zone {zone} has {own} of {votes.total()} voters" for zone, own in votes.items() if 2 * own > votes.total()),
    ]


def violations_of_direct_reads(journal: list[Entry], nodes: Iterable[str]) -> list[str]:
    """Check that reads were direct. Otherwise, the check for stale reads would say nothing about the read port."""
    answering = {one.name for one in select(journal, "late direct reads") if one.detail > 0}
    violations = list(_listed("nodes have answered no direct read after the last event", set(nodes) - answering))
    direct, checked = checked_reads(journal)
    if direct <= DIRECT_PART_MIN * checked:
        violations.append(f"only {direct} of {checked} checked reads were direct")
    return violations


def checked_reads(journal: list[Entry]) -> tuple[int, int]:
    """Return how many of the reads that were compared with confirmed writes were direct, and how many there were."""
    counts = [one.detail for one in select(journal, "checked reads")]
    return sum(direct for direct, _ in counts), sum(checked for _, checked in counts)


def unsent_mails(journal: list[Entry]) -> set[str]:
    return _names(journal, "mail", OK) - _names(journal, "mailed", OK)


def jobs_take_effect_once(journal: list[Entry], contents: Contents) -> Iterator[str]:
    applied = contents.applied
    accepted = _names(journal, "order", OK) | _names(journal, "schedule", OK)
    refused = _names(journal, "order", FULL) | _names(journal, "order", UNAVAILABLE)
    yield from _listed("accepted jobs have had no effect", accepted - applied.keys())
    yield from _listed("refused jobs have had an effect", refused & applied.keys())
    yield from _listed("jobs have had their effect more than once", (name for name in applied if applied[name] > 1))
    yield from _listed(
        "jobs have no result, or that of another job",
        (one.name for one in select(journal, "id of charge") if contents.receipt_by_id.get(one.detail) != one.name),
    )


def readers_form_one_order(journal: list[Entry], contents: Contents) -> Iterator[str]:
    """Each has read the number of the one before it. A run that has not committed must leave no trace."""
    invoices = contents.invoice_by_name
    readers = {one.name for one in select(journal, "id of charge") + select(journal, "billed")}
    yield from _listed("jobs have no invoice", (readers & contents.applied.keys()) - invoices.keys())
    yield from _listed("invoices belong to no job", invoices.keys() - contents.applied.keys())
    neighbours = pairwise([0, *sorted(invoices.values())])
    yield from _listed(
        "invoices repeat or skip a number", (f"{then} after {one}" for one, then in neighbours if then != one + 1)
    )


def the_long_job_takes_each_step(journal: list[Entry], contents: Contents) -> Iterator[str]:
    """If it begins again instead of continuing, `jobs_take_effect_once` reports the steps that it repeats."""
    if contents.members is None:
        yield "the long job has not ended"
        return
    counted = {f"member-{number}" for number in range(contents.members)}
    applied = {name for name in contents.applied if name.startswith("member-")}
    yield from _listed("steps of the long job have had no effect", (counted | _names(journal, "billed", OK)) - applied)
    yield from _listed("steps of the long job have no checkpoint", applied - counted)


def each_death_has_one_apology(journal: list[Entry], contents: Contents) -> Iterator[str]:
    """The operator notes each dead letter before retrying it, so a job that has died twice counts twice."""
    deaths, apologies = Counter(one.name for one in select(journal, "dead")), Counter(contents.apologies)
    yield from _listed("deaths were not followed by on_dead", deaths - apologies)
    yield from _listed("jobs have had on_dead more often than they have died", apologies - deaths)


def jobs_have_met_faults(journal: list[Entry]) -> Iterator[str]:
    """Otherwise the checks of `on_dead` and of the long job would prove nothing."""
    if not select(journal, "dead"):
        yield "no job has died"
    left = {one.process for one, then in pairwise(select(journal, "billed")) if one.process != then.process}
    killed = {one.detail for one in select(journal, "killed")}
    if not left & killed:
        yield "the long job has never continued after a kill"
    if not left - killed:
        yield "the long job has never continued after a SIGTERM"


def a_backup_has_met_writes(journal: list[Entry]) -> Iterator[str]:
    """Check that `violations_of_order` had writes to compare. Write 0 precedes the backup, so it does not count."""
    if not any(one.detail > 1 for one in select(journal, "restored in order")):
        yield "no backup has a write that was made while it ran"


def late_jobs_run(journal: list[Entry]) -> Iterator[str]:
    """The caller has stopped waiting for the result, so no other check would notice that such a job is lost."""
    yield from _listed("late jobs have never run", _names(journal, "inquire", LATE) - _names(journal, "offered", OK))


def task_groups_leave_their_consumer_working(journal: list[Entry]) -> Iterator[str]:
    """A new process would run the remaining jobs too, so the one with the failure has to complete another job."""
    shipped = select(journal, "shipped")
    yield from _listed(
        "jobs with a task group have not ended", _names(journal, "ship", OK) - _names(shipped, "shipped", OK)
    )
    last_by_process = {one.process: one for one in shipped}
    for way in ("caught", "raised"):
        pairs = [(one, last_by_process.get(one.process, one)) for one in select(journal, "group failed", way)]
        if not any(last.at_s > one.at_s and last.name != one.name for one, last in pairs):
            yield f"no consumer has continued after a job had {way} the error of its task group"


def tenants_share_the_workers(journal: list[Entry]) -> Iterator[str]:
    """Only jobs that have run once count: the queue may have given up on an earlier run that still went on."""
    runs = Counter(one.name for one in select(journal, "answer begins"))
    begin_by_name = {one.name: one for one in select(journal, "answer begins") if runs[one.name] == 1}
    end_by_name = {one.name: one.at_s for one in select(journal, "answer ends")}
    by_tenant = sorted((one.detail[0], one.at_s, name) for name, one in begin_by_name.items())
    yield from _listed(
        "jobs have exceeded the limit of their tenant",
        (then[2] for one, then in pairwise(by_tenant) if one[0] == then[0] and then[1] < end_by_name.get(one[2], 0)),
    )
    token_by_name = {name: one.detail[1] for name, one in begin_by_name.items()}  # deliveries have rising tokens
    chats = [one.name for one in select(journal, "chat")]
    pairs = [(token_by_name.get(f"{chat} quiet1"), token_by_name.get(f"{chat} busy3")) for chat in chats]
    overtaken = [quiet > busy for quiet, busy in pairs if quiet and busy]
    if not overtaken or sum(overtaken) > OVERTAKEN_PART_MAX * len(overtaken):
        yield f"a quiet tenant has waited for all jobs of a busy one in {sum(overtaken)} of {len(overtaken)} chats"
    late = [f"{chat} quiet1" for chat in _names(journal, "chat", LATE)]
    yield from _listed("late answers were never written", set(late) - end_by_name.keys())


def sessions_stay(journal: list[Entry], contents: Contents) -> Iterator[str]:
    yield from _listed("sessions are lost or damaged", _names(journal, "login", OK) - contents.sessions)


def each_shelf_is_read(journal: list[Entry], contents: Contents) -> Iterator[str]:
    """Later writes replace most members, so the data at the end would not show what was wrong during the week."""
    yield from _listed("keys have differed from their confirmed writes", _names(journal, "wrong on shelf", OK))
    yield from _listed("shelves were never read", contents.digest_by_shelf.keys() - _names(journal, "shelf read", OK))


def the_quiet_consumer_keeps_its_messages(journal: list[Entry]) -> Iterator[str]:
    """No event excuses a second delivery. That takes a nack, an expired lease, or a lost consumer.

    This one stays connected, and its leases outlast the week. They are replicated, so they survive a killed leader.
    """
    held, joined = _names(journal, "held", OK), _names(journal, "joined", OK)
    yield from _listed("messages of the quiet consumer were delivered again", held & _names(journal, "rival got", OK))
    yield from _listed(
        "messages of the quiet consumer could not be acknowledged", held - _names(journal, "ack of held", OK)
    )
    if not any(one.detail in joined for one in select(journal, "leader of held")):
        yield "no message of the quiet consumer has moved to the node that joined"


def the_cache_saves_work(journal: list[Entry]) -> Iterator[str]:
    """A backlog takes the room of the cache, but only for a part of the week."""
    calls, misses = len(select(journal, "browse", OK)), len(select(journal, "rendered"))
    if misses > MISSED_PART_MAX * calls:
        yield f"the cache has missed {misses} of {calls} popular pages"


def the_lock_has_one_holder(journal: list[Entry]) -> Iterator[str]:
    """A holder notes its token when it begins and when it ends. So with two at a time, the tokens do not rise."""
    changes = [(one, then) for one, then in pairwise(select(journal, "holds lock")) if one.name != then.name]
    yield from _listed(
        "holders have shared the lock", (then.name for one, then in changes if then.detail <= one.detail)
    )


def there_is_one_janitor(journal: list[Entry]) -> Iterator[str]:
    """Each entry has a time at which its process held the renewed lock, and its token."""
    sweeps = sorted(tuple(one.detail) for one in select(journal, "janitor"))
    shared = (str(then) for (_, token), (_, then) in pairwise(sweeps) if then < token)
    yield from _listed("janitors have worked beside their successors", shared)
    first_s_by_token = {token: at_s for at_s, token in reversed(sweeps)}
    if not any(at_s - first_s_by_token[token] > JANITOR_LEASE_S for at_s, token in sweeps):
        yield "no janitor has outlasted its lease"


def news_arrive_or_leave_a_gap(journal: list[Entry]) -> Iterator[str]:
    """One subscriber stays for the whole week. The others are web processes, which each deployment replaces."""
    announced, heard = select(journal, "announce", OK), select(journal, "heard")
    end_by_process = {one.process: one.at_s for one in select(journal, "leaving")}
    for start in select(journal, "subscribed"):
        # A publish is noted when it returns, so one that is noted just after the start may have been sent before it.
        earlier = {one.name for one in select(journal, "announcing") if one.at_s < start.at_s}
        end_s = end_by_process.get(start.process, math.inf)
        due = [one for one in announced if one.name not in earlier and one.at_s < end_s]
        own = [one for one in heard if one.process == start.process]
        yield from _violations_of_subscriber(due, own)
        # A gap excuses any number of messages, so it would also excuse a subscriber that hears nothing after it.
        times = [one.at_s for one in (*due[:1], *select(own, "heard", OK), *due[-1:])]
        if any(to_s - from_s > PAUSE_MAX_S for from_s, to_s in pairwise(sorted(times))):
            yield f"subscriber {start.process} has heard nothing for more than {PAUSE_MAX_S:.0f} s"


def _violations_of_subscriber(published: list[Entry], heard: list[Entry]) -> Iterator[str]:
    missed: list[str] = []
    disordered: list[str] = []
    for publisher in {one.process for one in published}:
        names = [one.name for one in published if one.process == publisher]
        expected, is_after_gap = 0, False
        for one in heard:
            if one.detail == "gap":
                is_after_gap = True
            elif one.name in names[:expected]:
                disordered.append(one.name)
            elif one.name in names:
                missed += [] if is_after_gap else names[expected : names.index(one.name)]
                expected, is_after_gap = names.index(one.name) + 1, False
        missed += [] if is_after_gap else names[expected:]
    yield from _listed("messages were missed without a gap", missed)
    yield from _listed("messages came twice or out of order", disordered)


def calls_fail_only_for_a_reason(journal: list[Entry], events: list[Event]) -> Iterator[str]:
    """A backlog may refuse or delay jobs, but no login or lock. A failover may outlast a few timeouts."""
    for call in CALLS:
        outcomes = Counter(one.detail for one in select(journal, call))
        backlogs = _backlogs_that_stop(call, events)
        late = [one for one in select(journal, call, LATE) if not any(_is_in(one, each) for each in backlogs)]
        if outcomes[UNAVAILABLE] + outcomes[UNKNOWN] + len(late) > FAILED_PART_MAX * outcomes.total():
            yield f"too many calls of {call} have failed: {dict(outcomes)}"
        yield from _listed(f"unexpected errors of {call}", outcomes.keys() - {OK, FULL, UNAVAILABLE, UNKNOWN, LATE})
        refused = [one.name for one in select(journal, call, FULL) if not any(_is_in(one, each) for each in backlogs)]
        yield from _listed("calls were refused although there should be room", refused)


def nothing_stands_still(journal: list[Entry], events: list[Event]) -> Iterator[str]:
    """Without this check, a shop that does nothing would pass most of the others."""
    first_s, last_s = min(event.start_s for event in events), max(event.end_s for event in events)
    for kind in (*STEADY_CALLS, "schedule", "billed", "shipped"):
        backlogs = _backlogs_that_stop(kind, events)
        for from_s, to_s in pairwise(sorted([first_s, *(one.at_s for one in select(journal, kind, OK)), last_s])):
            excused_s = sum(max(0.0, min(to_s, each.end_s) - max(from_s, each.start_s)) for each in backlogs)
            if to_s - from_s - excused_s > PAUSE_MAX_S:
                yield f"{kind} stood still for {to_s - from_s:.0f} s, from {from_s:.0f} in the journal"


def alerts_match_events(journal: list[Entry], events: list[Event]) -> Iterator[str]:
    """Each event that needs a person fires its alerts, for the right node. Nothing else wakes anybody."""
    unexplained = set(select(journal, "alert"))
    for event in events:
        for name in event.kind.alerts:
            firing = [one for one in select(journal, "alert", event.node) if one.name == name]
            if not any(_is_in(one, event) for one in firing):
                yield f"{name} has not fired when {event}"
            lingers_s = _ALERT_LINGERS_S + _LOOKS_BACK_S.get(name, 0.0)
            unexplained -= {one for one in firing if _is_in(one, event, lingers_s)}
    yield from _listed("alerts have fired without a cause", {f"{one.name} {one.detail}" for one in unexplained})


def replicas_stay_equal(journal: list[Entry], events: list[Event]) -> Iterator[str]:
    """A comparison at the end would miss a difference that a later write or snapshot has removed."""
    yield from _listed("partitions have had replicas that differ", _names(journal, "replicas differ", OK))
    duration_s = max(event.end_s for event in events) - min(event.start_s for event in events)
    complete = len(select(journal, "compared", OK))
    if complete < duration_s / COMPLETE_COMPARISON_EVERY_S:
        yield f"only {complete} comparisons of the replicas were complete in {duration_s:.0f} s"


def nodes_fit_their_machines(journal: list[Entry]) -> Iterator[str]:
    too_large = {one.name for one in select(journal, "resident MiB") if one.detail > RESIDENT_MAX_MIB}
    yield from _listed(f"nodes have taken more than {RESIDENT_MAX_MIB} MiB", too_large)


def _backlogs_that_stop(kind: str, events: list[Event]) -> list[Event]:
    needs_workers = kind in ("order", "inquire", "chat", "mail", "ship", "append", "schedule", "billed", "shipped")
    return [event for event in events if event.kind == WORKERS_AWAY and needs_workers]


def _is_in(entry: Entry, event: Event, extra_s: float = 0.0) -> bool:
    return event.start_s <= entry.at_s <= event.end_s + extra_s


def _names(journal: list[Entry], kind: str, outcome: str) -> set[str]:
    return {one.name for one in select(journal, kind, outcome)}


def _listed(violation: str, names: Iterable[str]) -> Iterator[str]:
    if found := sorted(names):
        yield f"{len(found)} {violation}, such as {', '.join(found[:5])}"
