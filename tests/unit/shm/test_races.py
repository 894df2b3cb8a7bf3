"""Two living processes at one table: each is interrupted wherever it touches shared memory.

Deaths are in tests/shm/test_crash_points.py. Only plain Python can be stopped between two loads,
so this needs `--pure`.
"""

from __future__ import annotations

import itertools
import os
import signal
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from proxy.errors import LockTimeout, TableFull
from proxy.limits.algorithms import SBT, SECOND, TAILDROP
from proxy.shm import slabs
from proxy.shm.arena import BUSY, Arena
from proxy.shm.change_reader import PATIENCE_MS, ChangeReader, change_of
from proxy.shm.changes import ChangeRing
from proxy.shm.event_file import SMALLEST
from proxy.shm.event_ring import EventRing
from proxy.shm.flows import FlowTable
from proxy.shm.gateway_table import GatewayTable
from proxy.shm.group_counts import GroupCounts
from proxy.shm.history import Event, EventKind, History, Thread
from proxy.shm.inbox import FULL, QUEUED, WAKE, Inbox
from proxy.shm.location_table import LocationTable
from proxy.shm.named_words import NamedWords
from proxy.shm.nonce_table import ACCEPTED, REPLAYED, NonceTable
from proxy.shm.outbox import Outbox, Waiting
from proxy.shm.page import Page
from proxy.shm.pipe_layout import Timing
from proxy.shm.pipes import ADMITTED, REFUSED, Pipes
from proxy.shm.process_table import ProcessTable
from proxy.shm.profile_table import ProfileTable
from proxy.shm.repair import examine, scavenge
from proxy.shm.row_page import RowPage
from proxy.shm.sources import Sources
from proxy.shm.timed_runs import TimedRuns
from proxy.shm.worker_table import WorkerCommand, WorkerTable
from tests.shm.shm_family import run, spawn, wait
from tests.shm.test_table import fill

pytestmark = pytest.mark.skipif(slabs.__file__.endswith(".so"), reason="needs --pure")

STORES = ("put", "add", "swap", "claim", "unlock")
LOADS = ("equals", "copy", "unchanged")
TIMING = Timing(limit_per_interval=True)
NOW = 1_000
TRUNK, ALIKE = b"trunk", b"p373"  # which want the same place
OLD, NEW, FOREIGN = b"old" * 20, b"new" * 20, b"foe" * 20


class Interrupted:
    """An arena whose user is interrupted before the n-th access of a kind."""

    def __init__(self, arena: Arena, kind: tuple[str, ...], moment: int) -> None:
        self.arena, self.kind, self.left = arena, kind, moment
        self.interrupt: Callable[[], object] = lambda: os.kill(os.getpid(), signal.SIGSTOP)

    def __getattr__(self, name: str) -> Any:
        if name.startswith(self.kind):
            self.left -= 1
            if self.left == 0:
                self.interrupt()
        return getattr(self.arena, name)


def use(found: Any, arena: Any) -> None:
    """Let the table in this process reach its memory by an arena."""
    found.arena = arena
    if isinstance(found, LocationTable):
        found.slabs.arena = arena


def interrupted(found: Any, kind: tuple[str, ...], moment: int) -> Interrupted:
    """Let whoever uses the table in this process be interrupted."""
    arena = Interrupted(found.arena, kind, moment)
    use(found, arena)
    return arena


class Other:
    """Another process at the table."""

    def __init__(self, found: Any) -> None:
        self.found = found
        self.pid = 0  # of one that stands still

    def begin(
        self, store: int, action: Callable[[], object], kind: tuple[str, ...] = STORES
    ) -> bool:
        """Let it do something up to its n-th store; False when it has come to its end before."""

        def stopping() -> None:
            interrupted(self.found, kind, store)
            action()

        pid = spawn(stopping)
        _, status = os.waitpid(pid, os.WUNTRACED)
        self.pid = pid if os.WIFSTOPPED(status) else 0
        assert self.pid or status == 0
        return self.pid != 0

    def go_on(self) -> None:
        """Let it come to its end."""
        if self.pid:
            os.kill(self.pid, signal.SIGCONT)
            assert wait(self.pid) == 0
            self.pid = 0


def put(found: LocationTable, key: bytes, payload: bytes | None) -> None:
    assert found.commit(key, found.snapshot(key)[1], payload, 1_000, 1)


@pytest.fixture
def found(tmp_path: Path) -> Iterator[LocationTable]:
    made = LocationTable.create(str(tmp_path / "table"), 64, seed=7)
    yield made
    made.close()


@pytest.fixture
def other(found: LocationTable) -> Iterator[Other]:
    made = Other(found)
    yield made
    if made.pid:
        os.kill(made.pid, signal.SIGKILL)
        wait(made.pid)


def strangers(found: LocationTable) -> list[bytes]:
    """Keys whose records take a slot of each free list, under other locks than alice's."""
    names, hers = (b"m%d" % number for number in range(1_000)), found.hash_of(b"alice")
    by_list = {
        found.hash_of(name) & 3: name
        for name in names
        if (found.hash_of(name) ^ hers) & found.stripe_mask
    }
    return list(by_list.values())


def read(found: LocationTable) -> bytes | None:
    return found.snapshot(b"alice")[0]


def scan(found: LocationTable) -> bytes | None:
    return dict(found.in_bucket(found.hash_of(b"alice") & found.bucket_mask)).get(b"alice")


@pytest.mark.parametrize("look", [read, scan])
@pytest.mark.parametrize("after", [NEW, None])
def test_a_reader_never_takes_another_record_for_the_one_it_looked_up(found, other, look, after):
    """Its slot is given back and filled by somebody else before the reader has copied it."""
    arena, names, came = found.arena, strangers(found), [True]

    def meanwhile(store: int) -> None:
        use(found, arena)
        came.append(other.begin(store, lambda: put(found, b"alice", after)))
        for key in names:
            put(found, key, FOREIGN)

    load = 0
    while came:  # else the reader was through before
        load += 1
        for store in itertools.count(1):
            for key in names:
                put(found, key, None)
            put(found, b"alice", OLD)
            came.clear()
            interrupted(found, LOADS, load).interrupt = partial(meanwhile, store)
            assert look(found) in (OLD, after)
            use(found, arena)
            other.go_on()
            if came != [True]:
                break
    assert load > 2


class Overtaken(Interrupted):
    """An arena whose user loses every race."""

    def unchanged(self, at: int, value: int) -> bool:
        return False


def test_who_is_always_overtaken_reads_as_a_writer_does(found):
    put(found, b"alice", OLD)
    expected = found.snapshot(b"alice"), scan(found)
    use(found, Overtaken(found.arena, (), 0))
    assert (found.snapshot(b"alice"), scan(found)) == expected
    assert found.snapshot(b"bob") == (None, 0)


class Crowded(Interrupted):
    """An arena whose user gets a lock only by waiting for it."""

    def try_lock(self, at: int) -> int:
        return BUSY


def test_who_finds_every_list_busy_waits_for_each_before_the_table_is_full(tmp_path):
    table = LocationTable.create(str(tmp_path / "table"), 1_000, seed=7)
    arena, payload = table.arena, bytes(30_000)
    stored = fill(table, payload)
    for number in range(stored):
        put(table, b"%d" % number, None)
    size_class = table.slabs.page_class(0)
    assert run(lambda: [table.slabs.acquire(size_class, each) for each in range(4)]) == 0
    use(table, Crowded(arena, (), 0))
    assert fill(table, payload) == stored
    for _ in range(4):  # the last slot of each list; none can be given back
        put(table, b"0", payload)
    with pytest.raises(TableFull):
        put(table, b"0", payload)
    use(table, arena)
    assert (scavenge(table, 1_000_000), table.repairs) == (4, 4)


def test_what_is_written_during_a_check_is_not_taken_for_leaked(found):
    """One record comes after the chains were looked at, another also goes after the lists were."""
    acquire = found.slabs.acquire

    def acquire_late(size_class: int, free_list: int) -> int:
        if free_list == 0 and size_class < 2:
            put(found, b"bob", None if size_class else OLD)
            put(found, b"%d" % size_class, OLD * (1 + 9 * size_class))
        return int(acquire(size_class, free_list))

    found.slabs.acquire = acquire_late
    report = examine(found)
    assert (report.faults, report.leaked) == ([], 0)


@pytest.mark.parametrize("story", ["it is linked", "it is free", "another record has it"])
def test_the_scavenger_takes_no_slot_that_somebody_needs(found, other, story):
    """What it saw in a slot without a lock may have changed until it has the lock."""
    names, acquire = strangers(found), found.acquire

    def write() -> None:
        put(found, b"bob", OLD)
        if story != "it is linked":
            put(found, b"bob", None)
        for key in names if story == "another record has it" else ():
            put(found, key, FOREIGN)

    def acquire_late(stripe: int) -> int:
        other.go_on()
        return int(acquire(stripe))

    wanted = {"it is linked": [b"bob"], "it is free": []}.get(story, names)
    stands, store = True, 0
    while stands:
        store += 1
        for key in (b"bob", *names):
            put(found, key, None)
        stands = other.begin(store, write)
        found.acquire = acquire_late
        scavenge(found, 1_000_000)
        found.acquire = acquire
        other.go_on()
        report = examine(found)
        assert (report.faults, report.leaked) == ([], 0)
        assert sorted(key for key in (b"bob", *names) if found.snapshot(key)[0]) == sorted(wanted)
    assert store > 10


Act = Callable[[Any], Any]


def meetings(make: Callable[[], Any], first: Act, second: Act, least: int = 2) -> Iterator[Any]:
    """A new table each time, and what two processes get from it.

    The second comes when the first has touched the memory once, then twice, until the first is
    through before that. It waits for a lock that the first one holds.
    """
    for moment in itertools.count(1):
        table, answers = make(), []

        def come(table: Any = table, answers: list[Any] = answers) -> None:
            with suppress(LockTimeout):
                answers.append(second(table))

        other = type(table).over(table.arena)
        table.arena.lock_wait_ns = 0
        arena = interrupted(other, ("",), moment)
        arena.interrupt = come
        answer = first(other)
        is_through, arena.left = arena.left > 0, 0
        if not answers:
            come()
        yield table, answer, *answers
        if is_through:
            break
    assert moment > least


def test_what_comes_at_any_moment_is_found_and_wakes_who_goes_to_sleep():
    """Also while its owner goes back to the beginning of the ring."""

    def make() -> Inbox:
        inbox = Inbox.create(size=1 << 18)
        for number in range(150):
            inbox.push(1, b"a", number, bytes(1_000))
        assert len(inbox.pop(150)) == 150
        return inbox

    def rest(inbox: Inbox) -> tuple[list[Any], bool]:
        return inbox.pop(9), inbox.announce_sleep()

    for inbox, (found, sleeps), sent in meetings(make, rest, lambda box: box.push(1, b"", 7, b"")):
        assert not sleeps or found or sent in (FULL, WAKE)
        assert len([*found, *inbox.pop(9)]) == (sent in (QUEUED, WAKE))


def test_a_change_at_any_moment_is_seen_or_wakes_who_goes_to_sleep():
    def change(ring: ChangeRing) -> bool:
        return ring.note(5, b"alice") > 0 and ring.sleeps(2)

    def rest(ring: ChangeRing) -> bool:
        return ring.announce_sleep(2, 65_536)

    for ring, sleeps, wakes in meetings(ChangeRing.create, rest, change, 3):
        assert wakes or not sleeps
        assert ring.sleeps(2) == sleeps


def members(*keys: bytes) -> ProfileTable:
    table = ProfileTable.create(None, 16, 16)
    for key in keys:
        assert table.join(key, b"0" * 16, 7, 0, NOW)
    return table


def give_away(table: ProfileTable, to: int = 3) -> None:
    table.leave(TRUNK, b"0" * 16, NOW)
    for number in range(to):
        table.join(ALIKE, bytes([number]) * 16, 7, 0, NOW)


def size(table: ProfileTable) -> int:
    return table.size(TRUNK, NOW)


def join(who: bytes) -> Act:
    return lambda table: table.join(TRUNK, who * 16, 7, 2, NOW)


def sign(twin: int) -> Act:
    return lambda table: table.use(7, 5_000, 1, twin, 5)


def begin(row: int) -> Act:
    return lambda words: TimedRuns(words, row).begin(b"sweep", 1_000, 5_000, lambda row: True)


@pytest.mark.parametrize(
    ("make", "first", "second", "expected"),
    [
        (lambda: members(TRUNK), join(b"1"), join(b"2"), [False, True]),
        (lambda: NonceTable.create(None, 1, 9_000, 0), sign(1), sign(2), [ACCEPTED, REPLAYED]),
        (lambda: NamedWords.create(None, 2), begin(0), begin(1), [False, True]),
    ],
    ids=["the last place of a group", "a password that was overheard", "work by the clock"],
)
def test_of_two_who_want_the_same_at_once_one_gets_it(make, first, second, expected):
    for _, *got in meetings(make, first, second):
        assert sorted(got) == expected


@pytest.mark.parametrize("algorithm", [SBT, SECOND, TAILDROP])
@pytest.mark.parametrize("now_ms", [1_000_000, 1_010_000])  # of an even interval, and an odd one
def test_of_two_who_ask_for_the_last_place_at_once_one_gets_it(algorithm, now_ms):
    def ask(pipes: Pipes) -> int:
        return pipes.check(b"trunk", 1, algorithm, now_ms)

    for pipes, *asked in meetings(lambda: Pipes.create(None, 4, TIMING), ask, ask, 10):
        counted = pipes.recent(pipes.find(b"trunk"), algorithm, now_ms)
        assert (asked.count(ADMITTED), counted, ask(pipes)) == (1, 1, REFUSED)


def test_two_who_begin_at_once_give_a_gateway_one_row_and_count_its_failures_together():
    def fail(table: GatewayTable) -> int:
        row = table.claim(b"n" * 64, 1)
        for code in (503, 486):
            table.add_code(row, code)
        return row

    for table, *rows in meetings(lambda: GatewayTable.create(None, 4), fail, fail, 10):
        assert len({*rows}) == 1
        assert table.codes(rows[0]) == {503: 2, 486: 2}


def test_a_row_that_a_gateway_has_just_got_is_not_given_to_the_next():
    def make() -> GatewayTable:
        return done(GatewayTable.create(None, 2), claim(b"old", 1), claim(b"older", 1))

    def claim(name: bytes, now_s: int = 9) -> Act:
        return lambda table: table.claim(name, now_s)

    for table, *rows in meetings(make, claim(b"north"), claim(b"south"), 10):
        assert [*map(table.name_of, rows)] == [b"north", b"south"]


def test_names_that_are_entered_at_once_have_a_word_each():
    def enter(*names: bytes) -> Act:
        return lambda words: {name: words.enter(name) for name in names}

    for acts in ((enter(b"a"), enter(b"b")), (enter(b"a", b"b"), enter(b"a", b"b"))):
        for words, *got in meetings(lambda: NamedWords.create(None, 4), *acts):
            assert got == [{name: words.find(name) for name in each} for each in got]


def done(table: Any, *acts: Act) -> Any:
    """The table, after that."""
    for act in acts:
        act(table)
    return table


def texts(make: Callable[[], Any], write: Callable[[Any, bytes], object], read: Act) -> Any:
    """Replaced twice, so that the last one lies where the first did; whether the text is whole."""
    return (
        lambda: done(make(), lambda page: write(page, OLD)),
        lambda page: [write(page, text) for text in (NEW, NEW[:-9])],
        lambda page: read(page) in (OLD, NEW, NEW[:-9]),
    )


CHANGES: dict[str, tuple[Callable[[], Any], Act, Act]] = {
    "a page": texts(Page.create, Page.write, Page.read),
    "rows": texts(
        lambda: RowPage.create(None, 1, 1_000),
        lambda page, text: page.publish_packed(0, text),
        lambda page: (page.read_packed(0) or (0, OLD))[1],  # none while it changes
    ),
    "a connection begins in the place of another": (
        lambda: done(
            *(FlowTable.create(0, 7), FlowTable.begin),
            *(lambda it: it.open(0, 0, 0, False, 0, b"before"), lambda it: it.close(0)),
        ),
        lambda table: table.open(0, 2, 3, True, 1_000, b"sender"),
        FlowTable.flows,
    ),
    "a connection is for answers from now on": (
        lambda: done(
            FlowTable.create(0, 7),
            FlowTable.begin,
            CHANGES["a connection begins in the place of another"][1],
        ),
        lambda table: table.end(0),
        lambda table: table.takes_answers(8),
    ),
    "a process begins": (
        lambda: ProcessTable.create(None, 2, 3),
        lambda table: table.claim(1, 77, "udp worker", 9, "1.0"),
        ProcessTable.live,
    ),
    "a group takes the place of another": (lambda: members(TRUNK), give_away, size),
}


@pytest.mark.parametrize("reads_first", [False, True])
@pytest.mark.parametrize("what", CHANGES)
def test_who_looks_while_something_changes_finds_what_was_or_what_is(what, reads_first):
    make, change, look = CHANGES[what]
    was = look(make())
    for table, *answers in meetings(make, *((look, change) if reads_first else (change, look))):
        assert answers[not reads_first] in (was, look(table))


def known_groups(table: ProfileTable) -> Callable[[], Any]:
    counts, known = GroupCounts(table), {}

    def look() -> dict[bytes, int]:
        known.update(counts.changed())
        return {key: count for key, count in known.items() if count}

    return look


def drain(workers: WorkerTable) -> None:
    workers.order(0, WorkerCommand.DRAIN)
    workers.announce()


@pytest.mark.parametrize(
    ("make", "change", "follow"),
    [
        (lambda: members(TRUNK), partial(give_away, to=1), known_groups),
        (WorkerTable.create, drain, lambda workers: workers.draining),
    ],
    ids=["groups", "workers"],
)
def test_what_changes_while_somebody_looks_is_seen_by_his_next_look(make, change, follow):
    def begin(table: Any) -> Callable[[], Any]:
        look = follow(table)
        look()
        return look

    for table, look, _ in meetings(make, begin, change):
        assert look() == follow(table)()


def test_a_ban_holds_though_its_source_is_heard_for_the_first_time_just_then():
    """One of four others has to make room for it; who takes its own place is not banned."""
    empty = Sources.create(None, 1, unit=1_000, density=9)
    banned, *others = [n for n in range(1, 999) if empty._set_of(n) == empty._set_of(1)][:6]
    stranger = others.pop()

    def make() -> Sources:
        sources = Sources.create(None, 1, unit=1_000, density=9)
        return done(sources, *(partial(hear, source=each) for each in others))

    def hear(sources: Sources, source: int = banned) -> int:
        return sources.note(source, NOW)

    def ban(sources: Sources) -> bool:
        return sources.keep_out(banned, 9_000, NOW)

    for acts in ((hear, ban), (ban, hear)):
        for sources, *_ in meetings(make, *acts):
            assert sources.banned(NOW) == [(banned, 9_000 - NOW)]
    for sources, *_ in meetings(make, ban, partial(hear, source=stranger)):
        assert {source for source, _ in sources.banned(NOW)} <= {banned}


def deliver(past: History) -> list[Waiting]:
    """What waits; of what has displaced it all or nothing, or some would be passed over."""
    found = Outbox(past.ring).waiting(9)
    return [] if found and found[0].text.startswith(b"\xff") else found


@pytest.mark.parametrize(
    "look",
    [
        lambda past: past.find(b"alice", 9),
        lambda past: [*past.latest(Thread.FAILURES)],
        deliver,
    ],
)
def test_an_event_that_is_displaced_while_it_is_read_is_whole_or_none(look):
    events = [Event(EventKind.CALL, number, b"alice@x", code=403 + number) for number in (0, 1)]

    def make() -> EventRing:
        return done(History.create(None, SMALLEST), *(partial(add, event) for event in events)).ring

    def add(event: Event, past: History) -> None:
        past.add(event)

    def displace(ring: EventRing) -> None:
        for _ in range(600):
            ring.append(b"\xff" * 999, 1, 1, 1, 1)

    known = look(History(make()))
    assert len(known) == 2
    for _, found, _ in meetings(make, lambda ring: look(History(ring)), displace, 9):
        assert found in (known, known[:1], [])


def test_of_two_who_replace_a_record_at_once_one_does_and_the_table_is_sound(tmp_path, monkeypatch):
    """Also where others need pages at the same moment."""
    monkeypatch.setattr("proxy.shm.attach._SMALLEST", 1)

    def make() -> LocationTable:
        path = tmp_path / "table"
        path.unlink(missing_ok=True)
        return done(LocationTable.create(str(path), 64, seed=7), lambda it: put(it, b"alice", OLD))

    def replace(payload: bytes, *others: bytes) -> Act:
        def act(table: LocationTable) -> bool:
            for name in others:
                put(table, name, payload)
            return table.commit(b"alice", stamp, payload, 1_000, 1)

        return act

    stamp, names = make().committed, strangers(make())
    for table, *got in meetings(make, replace(NEW * 400), replace(FOREIGN * 400, *names), 30):
        assert sorted(got) == [False, True]
        assert read(table) == (NEW, FOREIGN)[got[1]] * 400
        assert [table.read(name) for name in names] == [FOREIGN * 400] * 4
        scavenge(table, 1_000_000)
        report = examine(table)
        assert (report.faults, report.leaked) == ([], 0)
        table.close()


@pytest.mark.parametrize("key", [b"alice", b"a" * 200])
def test_a_note_that_was_given_up_is_made_anew(key):
    """Its reader has lost patience with a writer that stood still for a moment."""
    stands, moment = True, 0
    while stands:
        moment += 1
        ring = ChangeRing.create()
        reader, other = ChangeReader(ring), Other(ring)
        stands = other.begin(moment, lambda ring=ring: ring.note(5, key), (*STORES, "u64"))
        found = [*reader.take(9, 0), *reader.take(9, PATIENCE_MS)]
        other.go_on()
        assert [*found, *reader.take(9, PATIENCE_MS)] == [change_of(5, key)]
        assert not reader.overrun
    assert moment > 4


@pytest.mark.parametrize("key", [b"alice", b"a" * 60])
def test_a_writer_who_stands_still_for_a_whole_round_loses_no_note_unnoticed(key):
    """Neither its own, nor those that stand in its place by now."""
    for moment in itertools.count(1):
        ring = ChangeRing.create(units=64)
        reader, found = ChangeReader(ring), []

        def go_round(ring: Any = ring, reader: Any = reader, found: Any = found) -> None:
            for number in range(64):
                ring.note(1, b"%d" % number)
                if number < 60:
                    found += reader.take(9, number * PATIENCE_MS)

        writer = ChangeRing.over(ring.arena)
        arena = interrupted(writer, ("",), moment)
        arena.interrupt = go_round
        writer.note(5, key)
        if arena.left > 0:
            break
        for number in range(64, 70):
            found += reader.take(9, number * PATIENCE_MS)
        assert reader.overrun or len({change.key for change in found}) == 65
    assert moment > 4


@pytest.mark.parametrize("story", ["the first joins", "another joins", "the last leaves"])
def test_the_sweep_of_profiles_leaves_alone_who_is_just_joining(story):
    """It sees a place that is claimed, or a group without a key, and then waits for the lock."""
    key, now = b"trunk\0a", 1_000
    before, after = {"the first joins": (0, 1), "another joins": (1, 2)}.get(story, (1, 0))
    stands, store = True, 0
    while stands:
        store += 1
        members = ProfileTable.create(None, 16, 16)
        for number in range(before):
            assert members.join(key, bytes([number]) * 16, 7, 0, now)
        change = members.join if after else members.leave
        given = (key, bytes([before]) * 16, 7, 0, now) if after else (key, bytes(16), now)
        other, acquire = Other(members), members._acquire
        stands = other.begin(store, partial(change, *given))

        def acquire_late(hash32: int, other: Other = other, acquire: Any = acquire) -> int:
            other.go_on()
            return int(acquire(hash32))

        members._acquire = acquire_late
        for member in range(members.members):
            members.mend_member(member)
        members.mend_groups(0, members.groups, now)
        members._acquire = acquire
        other.go_on()
        assert (members.size(key, now), len(members.list_members(key))) == (after, after)
    assert store > 4
