"""Races between two live processes, each interrupted at every shared-memory access.

Crashes are covered in tests/shm/test_crash_points.py. Only plain Python can be stopped between two
loads, so these tests need `--pure`.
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
from proxy.limits.algorithms import ALGORITHM_SLIDING_WINDOW_1S, ALGORITHM_SLOT_BASED_TAILDROP, ALGORITHM_TAILDROP
from proxy.shm import slabs
from proxy.shm.arena import BUSY, Arena
from proxy.shm.bucket_copy import BucketCopy
from proxy.shm.change_reader import STALLED_WRITER_TIMEOUT_MS, TableChangeLogReader, make_change_log_entry
from proxy.shm.changes import ChangeLogRingBuffer
from proxy.shm.database_table_cache import SharedDatabaseTableCache
from proxy.shm.event_file import MIN_FILE_BYTES
from proxy.shm.event_log import EventLog, LogSegment
from proxy.shm.event_ring import EventRing
from proxy.shm.flood_sources import FloodSourceTable
from proxy.shm.flows import FlowTable
from proxy.shm.gateway_table import GatewayTable
from proxy.shm.history import CallAndRegistrationHistory, EventCategory, EventKind, HistoryEvent
from proxy.shm.inbox import InterProcessQueue
from proxy.shm.location_table import LocationTable
from proxy.shm.named_integers import NamedSharedIntegers
from proxy.shm.nonce_table import NONCE_ACCEPTED, NONCE_REPLAYED, NonceTable
from proxy.shm.outbox import EventOutbox, UndeliveredEvent
from proxy.shm.pages import move_record
from proxy.shm.periodic_task_runs import PeriodicTaskCoordinator
from proxy.shm.process_table import ProcessTable
from proxy.shm.profile_counts import DialogProfileCountChangeDetector
from proxy.shm.profile_table import DialogProfileTable
from proxy.shm.rate_limit_layout import RateLimitIntervals
from proxy.shm.rate_limit_table import REQUEST_ADMITTED, REQUEST_REJECTED, RateLimitTable
from proxy.shm.repair import check_hash_table_consistency, reclaim_leaked_slots
from proxy.shm.shared_byte_string import SharedByteString
from proxy.shm.worker_table import WorkerCommand, WorkerTable
from tests.support.shm.processes import run, spawn, wait
from tests.support.shm.table_records import fill

pytestmark = [pytest.mark.slow, pytest.mark.skipif(slabs.__file__.endswith(".so"), reason="needs --pure")]

STORES = ("put", "add", "compare_swap", "claim", "unlock")
LOADS = ("equals", "copy", "is_unchanged")
TIMING = RateLimitIntervals(is_limit_per_interval_not_second=True)
NOW = 1_000
TRUNK, COLLIDING = b"trunk", b"p373"  # these hash to the same slot
OLD, NEW, FOREIGN = b"old" * 20, b"new" * 20, b"foe" * 20


class InterruptingArena:
    """An arena proxy that interrupts its user before the n-th access of a given kind."""

    def __init__(self, arena: Arena, kind: tuple[str, ...], access_number: int) -> None:
        self.arena, self.kind, self.left = arena, kind, access_number
        self.interrupt: Callable[[], object] = lambda: os.kill(os.getpid(), signal.SIGSTOP)

    def __getattr__(self, name: str) -> Any:
        if name.startswith(self.kind):
            self.left -= 1
            if self.left == 0:
                self.interrupt()
        return getattr(self.arena, name)


def use(location: Any, arena: Any) -> None:
    """Make the table access its memory through `arena` in this process."""
    location.arena = arena
    if isinstance(location, LocationTable):
        location.slabs.arena = arena


def interrupted(location: Any, kind: tuple[str, ...], access_number: int) -> InterruptingArena:
    """Install an `InterruptingArena` arena on the table in this process and return it."""
    arena = InterruptingArena(location.arena, kind, access_number)
    use(location, arena)
    return arena


class Other:
    """A second process that uses the same table."""

    def __init__(self, table: Any) -> None:
        self.table = table
        self.pid = 0  # PID of the stopped process, or 0

    def begin(self, store: int, action: Callable[[], object], kind: tuple[str, ...] = STORES) -> bool:
        """Run `action` until its n-th store; return False if it finished earlier."""

        def stopping() -> None:
            interrupted(self.table, kind, store)
            action()

        pid = spawn(stopping)
        _, status = os.waitpid(pid, os.WUNTRACED)
        self.pid = pid if os.WIFSTOPPED(status) else 0
        assert self.pid or status == 0
        return self.pid != 0

    def resume(self) -> None:
        """Resume the stopped process and wait for it to finish."""
        if self.pid:
            os.kill(self.pid, signal.SIGCONT)
            assert wait(self.pid) == 0
            self.pid = 0


def put(location: LocationTable, key: bytes, payload: bytes | None) -> None:
    assert location.commit(key, location.read_with_cas_token(key)[1], payload, 1_000, 1)


@pytest.fixture
def location(tmp_path: Path) -> Iterator[LocationTable]:
    location_table = LocationTable.create(str(tmp_path / "table"), 64, seed=7)
    yield location_table
    location_table.close()


@pytest.fixture
def other(location: LocationTable) -> Iterator[Other]:
    process = Other(location)
    yield process
    if process.pid:
        os.kill(process.pid, signal.SIGKILL)
        wait(process.pid)


def unrelated_keys(location: LocationTable) -> list[bytes]:
    """Return one key per free list, none of which shares a stripe lock with alice."""
    names, alice_hash = (b"m%d" % number for number in range(1_000)), location.hash_key(b"alice")
    by_list = {
        location.hash_key(name) & 3: name
        for name in names
        if (location.hash_key(name) ^ alice_hash) & location.lock_stripe_mask
    }
    return list(by_list.values())


def read(location: LocationTable) -> bytes | None:
    return location.read_with_cas_token(b"alice")[0]


def scan(location: LocationTable) -> bytes | None:
    return dict(location.scan_bucket(location.hash_key(b"alice") & location.bucket_mask)).get(b"alice")


def copy_bucket(location: LocationTable) -> bytes | None:
    copy = BucketCopy(location)
    records = map(copy.record_at, range(copy.read(location.hash_key(b"alice") & location.bucket_mask)))
    return {record.key_bytes(): record.payload_bytes() for record in records}.get(b"alice")


@pytest.mark.parametrize("observe", [read, scan, copy_bucket])
@pytest.mark.parametrize("after", [NEW, None])
def test_reader_never_returns_another_record_from_a_reused_slot(location, other, observe, after):
    """The slot is freed and reused by another writer before the reader has copied it."""
    arena, names, was_interrupted = location.arena, unrelated_keys(location), [True]

    def meanwhile(store: int) -> None:
        use(location, arena)
        was_interrupted.append(other.begin(store, lambda: put(location, b"alice", after)))
        for key in names:
            put(location, key, FOREIGN)

    load = 0
    while was_interrupted:  # until the reader finishes before the interruption
        load += 1
        for store in itertools.count(1):
            for key in names:
                put(location, key, None)
            put(location, b"alice", OLD)
            was_interrupted.clear()
            interrupted(location, LOADS, load).interrupt = partial(meanwhile, store)
            assert observe(location) in (OLD, after)
            use(location, arena)
            other.resume()
            if was_interrupted != [True]:
                break
    assert load > 2


class AlwaysLosingArena(InterruptingArena):
    """An arena proxy whose user loses every race."""

    def is_unchanged(self, at: int, value: int) -> bool:
        return False


def test_reader_that_always_loses_the_race_falls_back_to_the_lock(location):
    put(location, b"alice", OLD)
    expected = location.read_with_cas_token(b"alice"), scan(location)
    use(location, AlwaysLosingArena(location.arena, (), 0))
    assert (location.read_with_cas_token(b"alice"), scan(location)) == expected
    assert location.read_with_cas_token(b"bob") == (None, 0)


class AlwaysBusyArena(InterruptingArena):
    """An arena proxy whose try_lock always fails, so that its user has to wait."""

    def try_lock(self, at: int) -> int:
        return BUSY


def test_allocator_waits_for_each_busy_list_before_reporting_full(tmp_path):
    table = LocationTable.create(str(tmp_path / "table"), 1_000, seed=7)
    arena, payload = table.arena, bytes(30_000)
    stored = fill(table, payload)
    for number in range(stored):
        put(table, b"%d" % number, None)
    size_class = table.slabs.page_size_class(0)
    assert run(lambda: [table.slabs.acquire_free_list_lock(size_class, index) for index in range(4)]) == 0
    use(table, AlwaysBusyArena(arena, (), 0))
    assert fill(table, payload) == stored
    for _ in range(4):  # uses the last slot of each list; none can be freed
        put(table, b"0", payload)
    with pytest.raises(TableFull):
        put(table, b"0", payload)
    use(table, arena)
    assert (reclaim_leaked_slots(table, 1_000_000), table.lock_recovery_count) == (4, 4)


def test_record_written_during_a_check_is_not_reported_as_leaked(location):
    """One record is added after the chains were scanned; another is also removed after the lists."""
    acquire = location.slabs.acquire_free_list_lock

    def acquire_late(size_class: int, free_list: int) -> int:
        if free_list == 0 and size_class < 2:
            put(location, b"bob", None if size_class else OLD)
            put(location, b"%d" % size_class, OLD * (1 + 9 * size_class))
        return int(acquire(size_class, free_list))

    location.slabs.acquire_free_list_lock = acquire_late
    report = check_hash_table_consistency(location)
    assert (report.errors, report.leaked_slots) == ([], 0)


@pytest.mark.parametrize("case", ["slot is linked", "slot is free", "slot is reused"])
def test_scavenger_never_reclaims_a_slot_in_use(location, other, case):
    """A slot seen without the lock may have changed by the time the lock is held."""
    names, acquire = unrelated_keys(location), location.lock_stripe

    def write() -> None:
        put(location, b"bob", OLD)
        if case != "slot is linked":
            put(location, b"bob", None)
        for key in names if case == "slot is reused" else ():
            put(location, key, FOREIGN)

    def acquire_late(stripe: int) -> int:
        other.resume()
        return int(acquire(stripe))

    expected = {"slot is linked": [b"bob"], "slot is free": []}.get(case, names)
    was_interrupted, store = True, 0
    while was_interrupted:
        store += 1
        for key in (b"bob", *names):
            put(location, key, None)
        was_interrupted = other.begin(store, write)
        location.lock_stripe = acquire_late
        reclaim_leaked_slots(location, 1_000_000)
        location.lock_stripe = acquire
        other.resume()
        report = check_hash_table_consistency(location)
        assert (report.errors, report.leaked_slots) == ([], 0)
        assert sorted(key for key in (b"bob", *names) if location.read_with_cas_token(key)[0]) == sorted(expected)
    assert store > 10


Action = Callable[[Any], Any]


def interleavings(make: Callable[[], Any], first: Action, second: Action, min_accesses: int = 2) -> Iterator[Any]:
    """Yield a fresh table and both results for every interleaving of two actions.

    `second` runs after `first` has accessed the memory once, then twice, and so on, until `first`
    finishes uninterrupted. It waits for any lock that `first` holds.
    """
    for access_number in itertools.count(1):
        table, results = make(), []

        def run_second(table: Any = table, results: list[Any] = results) -> None:
            with suppress(LockTimeout):
                results.append(second(table))

        other = type(table).from_shared_memory(table.arena)
        table.arena.lock_wait_ns = 0
        arena = interrupted(other, ("",), access_number)
        arena.interrupt = run_second
        result = first(other)
        is_through, arena.left = arena.left > 0, 0
        if not results:
            run_second()
        yield table, result, *results
        if is_through:
            break
    assert access_number > min_accesses


def test_message_pushed_at_any_moment_is_found_or_wakes_the_consumer():
    """This holds while the consumer rewinds to the start of the ring."""

    def make() -> InterProcessQueue:
        inbox = InterProcessQueue.create(size=1 << 18)
        for number in range(150):
            inbox.push(1, b"a", number, bytes(1_000))
        assert len(inbox.pop_batch(150)) == 150
        return inbox

    def rest(inbox: InterProcessQueue) -> tuple[list[Any], bool]:
        return inbox.pop_batch(9), inbox.request_wakeup()

    def push(inbox: InterProcessQueue) -> tuple[bool, int]:
        return inbox.push(1, b"", 7, b""), inbox.pending_wakeup_id()

    for inbox, (messages, sleeps), (is_queued, wakes) in interleavings(make, rest, push):
        assert not sleeps or messages or not is_queued or wakes
        assert len([*messages, *inbox.pop_batch(9)]) == is_queued


def test_change_at_any_moment_is_seen_or_wakes_the_reader():
    def change(ring: ChangeLogRingBuffer) -> bool:
        return ring.append_change(5, b"alice") > 0 and ring.is_reader_sleeping(2)

    def rest(ring: ChangeLogRingBuffer) -> bool:
        return ring.request_reader_wakeup(2, 65_536)

    for ring, sleeps, wakes in interleavings(ChangeLogRingBuffer.create, rest, change, 3):
        assert wakes or not sleeps
        assert ring.is_reader_sleeping(2) == sleeps


def members(*keys: bytes) -> DialogProfileTable:
    table = DialogProfileTable.create(None, 16, 16)
    for key in keys:
        assert table.add_dialog_within_limit(key, b"0" * 16, 7, 0, NOW)
    return table


def give_away(table: DialogProfileTable, to: int = 3) -> None:
    table.remove_dialog_from_profile(TRUNK, b"0" * 16, NOW)
    for number in range(to):
        table.add_dialog_within_limit(COLLIDING, bytes([number]) * 16, 7, 0, NOW)


def size(table: DialogProfileTable) -> int:
    return table.member_count(TRUNK, NOW)


def join(member: bytes) -> Action:
    return lambda table: table.add_dialog_within_limit(TRUNK, member * 16, 7, 2, NOW)


def sign(twin: int) -> Action:
    return lambda table: table.check_and_record_nonce_count(7, 5_000, 1, twin, 5)


def begin(row: int) -> Action:
    return lambda integers: PeriodicTaskCoordinator(integers, row).try_begin_task_run(
        b"sweep", 1_000, 5_000, lambda row: True
    )


@pytest.mark.parametrize(
    ("make", "first", "second", "expected"),
    [
        (lambda: members(TRUNK), join(b"1"), join(b"2"), [False, True]),
        (lambda: NonceTable.create(None, 1, 9_000, 0), sign(1), sign(2), [NONCE_ACCEPTED, NONCE_REPLAYED]),
        (lambda: NamedSharedIntegers.create(None, 2), begin(0), begin(1), [False, True]),
    ],
    ids=["last slot of a profile", "replayed credentials", "periodic task"],
)
def test_exactly_one_of_two_concurrent_claims_succeeds(make, first, second, expected):
    for _, *results in interleavings(make, first, second):
        assert sorted(results) == expected


@pytest.mark.parametrize("algorithm", [ALGORITHM_SLOT_BASED_TAILDROP, ALGORITHM_SLIDING_WINDOW_1S, ALGORITHM_TAILDROP])
@pytest.mark.parametrize("now_ms", [1_000_000, 1_010_000])  # an even and an odd interval
def test_exactly_one_of_two_concurrent_checks_gets_the_last_admission(algorithm, now_ms):
    def ask(pipes: RateLimitTable) -> int:
        return pipes.check_request(b"trunk", 1, algorithm, now_ms)

    for pipes, *results in interleavings(lambda: RateLimitTable.create(None, 4, TIMING), ask, ask, 10):
        counted = pipes.recently_admitted_count(pipes.find_limiter_offset(b"trunk"), algorithm, now_ms)
        assert (results.count(REQUEST_ADMITTED), counted, ask(pipes)) == (1, 1, REQUEST_REJECTED)


def test_concurrent_claims_give_a_gateway_one_row_and_add_up_failures():
    def fail(table: GatewayTable) -> int:
        row = table.find_or_allocate_row(b"n" * 64, 1)
        for code in (503, 486):
            table.count_failure(row, code)
        return row

    for table, *rows in interleavings(lambda: GatewayTable.create(None, 4), fail, fail, 10):
        assert len({*rows}) == 1
        assert table.failures_by_code(rows[0]) == {503: 2, 486: 2}


def test_freshly_claimed_gateway_row_is_not_reassigned():
    def make() -> GatewayTable:
        return apply_all(GatewayTable.create(None, 2), claim(b"old", 1), claim(b"older", 1))

    def claim(name: bytes, now_s: int = 9) -> Action:
        return lambda table: table.find_or_allocate_row(name, now_s)

    for table, *rows in interleavings(make, claim(b"north"), claim(b"south"), 10):
        assert [*map(table.gateway_name, rows)] == [b"north", b"south"]


def test_names_entered_concurrently_get_one_word_each():
    def enter(*names: bytes) -> Action:
        return lambda integers: {name: integers.find_or_allocate_integer(name) for name in names}

    for actions in ((enter(b"a"), enter(b"b")), (enter(b"a", b"b"), enter(b"a", b"b"))):
        for integers, *results in interleavings(lambda: NamedSharedIntegers.create(None, 4), *actions):
            assert results == [{name: integers.find_integer_offset(name) for name in result} for result in results]


def apply_all(table: Any, *actions: Action) -> Any:
    """Apply `actions` to the table and return it."""
    for action in actions:
        action(table)
    return table


def texts(make: Callable[[], Any], write: Callable[[Any, bytes], object], read: Action) -> Any:
    """Return a race that writes a text twice, reusing the first buffer, and checks reads."""
    return (
        lambda: apply_all(make(), lambda page: write(page, OLD)),
        lambda page: [write(page, text) for text in (NEW, NEW[:-9])],
        lambda page: read(page) in (OLD, NEW, NEW[:-9]),
    )


CHANGES: dict[str, tuple[Callable[[], Any], Action, Action]] = {
    "a page": texts(SharedByteString.create, SharedByteString.write, SharedByteString.read),
    "rows": texts(
        lambda: SharedDatabaseTableCache.create(None, 1, 1_000),
        lambda page, text: page.publish_encoded_rows(0, text),
        lambda page: (page.read_encoded_rows(0) or (0, OLD))[1],  # None while it is being changed
    ),
    "a connection reuses a slot": (
        lambda: apply_all(
            *(FlowTable.create(0, 7), FlowTable.reset),
            *(lambda it: it.add_connection(0, 0, 0, False, 0, b"before"), lambda it: it.mark_connection_closed(0)),
        ),
        lambda table: table.add_connection(0, 2, 3, True, 1_000, b"sender"),
        FlowTable.list_open_flows,
    ),
    "a connection is for answers from now on": (
        lambda: apply_all(FlowTable.create(0, 7), FlowTable.reset, CHANGES["a connection reuses a slot"][1]),
        lambda table: table.mark_half_closed(0),
        lambda table: table.can_send_responses(8),
    ),
    "a process begins": (
        lambda: ProcessTable.create(None, 2, 3),
        lambda table: table.claim_row(1, 77, "udp worker", 9, "1.0"),
        ProcessTable.occupied_rows,
    ),
    "a group reuses a slot": (lambda: members(TRUNK), give_away, size),
}


@pytest.mark.parametrize("reads_first", [False, True])
@pytest.mark.parametrize("case", CHANGES)
def test_concurrent_reader_sees_the_old_or_the_new_state(case, reads_first):
    make, change, observe = CHANGES[case]
    was = observe(make())
    for table, *results in interleavings(make, *((observe, change) if reads_first else (change, observe))):
        assert results[not reads_first] in (was, observe(table))


def known_groups(table: DialogProfileTable) -> Callable[[], Any]:
    counts, reported = DialogProfileCountChangeDetector(table), {}

    def observe() -> dict[bytes, int]:
        reported.update(counts.changed_dialog_counts())
        return {key: count for key, count in reported.items() if count}

    return observe


def drain(workers: WorkerTable) -> None:
    workers.set_command(0, WorkerCommand.DRAIN)
    workers.increment_command_number()


@pytest.mark.parametrize(
    ("make", "change", "follow"),
    [
        (lambda: members(TRUNK), partial(give_away, to=1), known_groups),
        (WorkerTable.create, drain, lambda workers: workers.draining_slots),
    ],
    ids=["groups", "workers"],
)
def test_change_during_a_poll_is_seen_by_the_next_poll(make, change, follow):
    def begin(table: Any) -> Callable[[], Any]:
        observe = follow(table)
        observe()
        return observe

    for table, observe, _ in interleavings(make, begin, change):
        assert observe() == follow(table)()


def test_ban_survives_a_concurrent_first_packet_from_its_source():
    """One of four other sources is evicted; a source that reuses the slot is not banned."""
    empty = FloodSourceTable.create(None, 1, sampling_interval_ms=1_000, max_datagrams_per_interval=9)
    banned, *others = [
        n for n in range(1, 999) if empty._bucket_offset_for_source(n) == empty._bucket_offset_for_source(1)
    ][:6]
    newcomer = others.pop()

    def make() -> FloodSourceTable:
        sources = FloodSourceTable.create(None, 1, sampling_interval_ms=1_000, max_datagrams_per_interval=9)
        return apply_all(sources, *(partial(hear, source=other_source) for other_source in others))

    def hear(sources: FloodSourceTable, source: int = banned) -> int:
        return sources.count_datagram(source, NOW)

    def ban(sources: FloodSourceTable) -> bool:
        return sources.insert_and_ban(banned, 9_000, NOW)

    for actions in ((hear, ban), (ban, hear)):
        for sources, *_ in interleavings(make, *actions):
            assert sources.list_bans(NOW) == [(banned, 9_000 - NOW)]
    for sources, *_ in interleavings(make, ban, partial(hear, source=newcomer)):
        assert {source for source, _ in sources.list_bans(NOW)} <= {banned}


def test_webhook_event_evicted_while_being_read_is_complete_or_absent():
    def make() -> EventRing:
        outbox = EventOutbox.create(None, MIN_FILE_BYTES)
        outbox.add(b"1", b"first"), outbox.add(b"2", b"second")
        return outbox.ring_buffer

    def deliver(ring: EventRing) -> list[UndeliveredEvent]:
        """Return the waiting events; those that evicted them must appear all or not at all."""
        pending_events = EventOutbox(ring).pending_events(9)
        return [] if pending_events and pending_events[0].text.startswith(b"\xff") else pending_events

    def displace(ring: EventRing) -> None:
        for _ in range(600):
            ring.append(b"\xff" * 999, 1, 1, 1, 1)

    complete = deliver(make())
    assert len(complete) == 2
    for _, seen, _ in interleavings(make, deliver, displace, 9):
        assert seen in (complete, complete[:1], [])


@pytest.mark.parametrize(
    "observe",
    [lambda past: past.search(b"alice", 9), lambda past: [*past.newest_events_in_category(EventCategory.FAILURES)]],
)
@pytest.mark.parametrize(
    "remove", [lambda past: past.delete_older_than(9, 9), lambda past: [*past.erase(b"alice@x", 9)]]
)
def test_event_removed_while_being_read_is_complete_or_absent(observe, remove):
    def make() -> _HistoryMemory:
        past = CallAndRegistrationHistory.create(None, MIN_FILE_BYTES)
        for number in (0, 1):
            past.add(HistoryEvent(EventKind.CALL, number, b"alice@x", code=403 + number))
        return _HistoryMemory(past.log.segments[0].arena)

    complete = observe(make().open())
    assert len(complete) == 2
    for _, seen, _ in interleavings(make, lambda x: observe(x.open()), lambda x: remove(x.open()), 9):
        assert seen in (complete, complete[:1], [])


class _HistoryMemory:
    def __init__(self, arena: Any) -> None:
        self.arena = arena

    @classmethod
    def from_shared_memory(cls, arena: Any) -> _HistoryMemory:
        return cls(arena)

    def open(self) -> CallAndRegistrationHistory:
        return CallAndRegistrationHistory(EventLog([LogSegment(self.arena, 1)]))


def test_one_of_two_concurrent_replacements_wins_and_the_table_is_valid(tmp_path, monkeypatch):
    """This holds while other records need new pages at the same time."""
    monkeypatch.setattr("proxy.shm.attach._MIN_TABLE_BYTES", 1)

    def make() -> LocationTable:
        path = tmp_path / "table"
        path.unlink(missing_ok=True)
        return apply_all(LocationTable.create(str(path), 64, seed=7), lambda it: put(it, b"alice", OLD))

    def replace(payload: bytes, *others: bytes) -> Action:
        def action(table: LocationTable) -> bool:
            for name in others:
                put(table, name, payload)
            return table.commit(b"alice", cas_token, payload, 1_000, 1)

        return action

    cas_token, names = make().cas_token_of_last_written_record, unrelated_keys(make())
    for table, *results in interleavings(make, replace(NEW * 400), replace(FOREIGN * 400, *names), 30):
        assert sorted(results) == [False, True]
        assert read(table) == (NEW, FOREIGN)[results[1]] * 400
        assert [table.read(name) for name in names] == [FOREIGN * 400] * 4
        reclaim_leaked_slots(table, 1_000_000)
        report = check_hash_table_consistency(table)
        assert (report.errors, report.leaked_slots) == ([], 0)
        table.close()


@pytest.mark.parametrize("key", [b"alice", b"a" * 200])
def test_skipped_change_entry_is_written_again(key):
    """The reader timed out on a writer that was briefly stalled."""
    was_interrupted, access_number = True, 0
    while was_interrupted:
        access_number += 1
        ring = ChangeLogRingBuffer.create()
        reader, other = TableChangeLogReader(ring), Other(ring)
        was_interrupted = other.begin(access_number, lambda ring=ring: ring.append_change(5, key), (*STORES, "u64"))
        table_changes = [*reader.read_next_changes(9, 0), *reader.read_next_changes(9, STALLED_WRITER_TIMEOUT_MS)]
        other.resume()
        assert [*table_changes, *reader.read_next_changes(9, STALLED_WRITER_TIMEOUT_MS)] == [
            make_change_log_entry(5, key)
        ]
        assert not reader.has_missed_changes
    assert access_number > 4


@pytest.mark.parametrize("key", [b"alice", b"a" * 60])
def test_writer_stalled_for_a_full_ring_wrap_loses_no_change_silently(key):
    """Neither its own change nor those that now occupy its position are lost unnoticed."""
    for access_number in itertools.count(1):
        ring = ChangeLogRingBuffer.create(slot_count=64)
        reader, changes = TableChangeLogReader(ring), []

        def go_round(ring: Any = ring, reader: Any = reader, changes: Any = changes) -> None:
            for number in range(64):
                ring.append_change(1, b"%d" % number)
                if number < 60:
                    changes += reader.read_next_changes(9, number * STALLED_WRITER_TIMEOUT_MS)

        writer = ChangeLogRingBuffer.from_shared_memory(ring.arena)
        arena = interrupted(writer, ("",), access_number)
        arena.interrupt = go_round
        writer.append_change(5, key)
        if arena.left > 0:
            break
        for number in range(64, 70):
            changes += reader.read_next_changes(9, number * STALLED_WRITER_TIMEOUT_MS)
        assert reader.has_missed_changes or len({change.key for change in changes}) == 65
    assert access_number > 4


@pytest.mark.parametrize("case", ["the first joins", "another joins", "the last leaves"])
def test_profile_sweep_spares_a_member_that_is_joining(case):
    """The sweep sees a claimed slot or a group without a key, and then waits for the lock."""
    key, now = b"trunk\0a", 1_000
    before, after = {"the first joins": (0, 1), "another joins": (1, 2)}.get(case, (1, 0))
    was_interrupted, store = True, 0
    while was_interrupted:
        store += 1
        members = DialogProfileTable.create(None, 16, 16)
        for number in range(before):
            assert members.add_dialog_within_limit(key, bytes([number]) * 16, 7, 0, now)
        change = members.add_dialog_within_limit if after else members.remove_dialog_from_profile
        arguments = (key, bytes([before]) * 16, 7, 0, now) if after else (key, bytes(16), now)
        other, acquire = Other(members), members._lock_stripe
        was_interrupted = other.begin(store, partial(change, *arguments))

        def acquire_late(hash32: int, other: Other = other, acquire: Any = acquire) -> int:
            other.resume()
            return int(acquire(hash32))

        members._lock_stripe = acquire_late
        for member in range(members.member_slot_count):
            members.reclaim_slot_leaked_by_crash(member)
        members.free_empty_entries(0, members.profile_entry_capacity, now)
        members._lock_stripe = acquire
        other.resume()
        assert (members.member_count(key, now), len(members.list_members(key))) == (after, after)
    assert store > 4


@pytest.mark.parametrize("observe", [read, scan, copy_bucket])
def test_reader_finds_a_record_that_is_moved_and_whose_old_slot_is_zeroed(location, observe):
    arena, moves = location.arena, []
    put(location, b"alice", OLD)

    def move() -> None:
        use(location, arena)
        offset = (location.read_with_cas_token(b"alice")[1] & 0xFFFF_FFFF) << 5
        moves.append(move_record(location, offset, 0))
        arena.zero(offset, 128)

    for load in itertools.count(1):
        interrupted(location, ("u32", *LOADS), load).interrupt = move
        assert observe(location) == OLD
        use(location, arena)
        if len(moves) < load:
            break
    assert moves.count(True) == len(moves) > 5
