"""Stress test: writers and readers share a few keys while processes are killed at random.

Every record carries its writer, a sequence number and a checksum, which exposes torn records. Every
writer reports its commits through a pipe, which exposes lost ones. SIPHERD_SHM_STORM sets the
duration in seconds.
"""

from __future__ import annotations

import os
import random
import select
import signal
import struct
import time
import zlib
from functools import partial

from proxy.errors import LockTimeout
from proxy.shm.compaction import compact_table
from proxy.shm.location_table import LocationTable
from proxy.shm.repair import check_hash_table_consistency, check_table_file, reclaim_leaked_slots
from tests.support.shm.processes import child_processes, spawn, wait
from tests.support.sizes import sized

SECONDS = float(os.environ.get("SIPHERD_SHM_STORM", sized(3, full=5)))
KEYS = [b"user%d@example.com" % number for number in range(40)]


def record(writer: int, number: int, length: int) -> bytes:
    body = struct.pack("<IQ", writer, number) + bytes([number & 0xFF]) * length
    return struct.pack("<I", zlib.crc32(body)) + body


def parse(payload: bytes) -> tuple[int, int]:
    assert struct.unpack_from("<I", payload)[0] == zlib.crc32(payload[4:]), "torn record"
    writer, number = struct.unpack_from("<IQ", payload, 4)
    return writer, number


def write(table: LocationTable, writer: int, start: int, pipe: int) -> None:
    """Write rising numbers to this writer's own key, and contend for the shared keys."""
    source = random.Random(start << 8 | writer)
    own = b"own key of %d" % writer
    number = start
    while True:
        number += 1
        for key in (own, source.choice(KEYS)):
            payload, cas_token = table.read_with_cas_token(key)
            if payload is not None:
                parse(payload)
            if key is own:
                assert payload is None or parse(payload)[1] < number
            deletes = key is not own and source.random() < 0.3
            fresh = None if deletes else record(writer, number, source.randrange(2000))
            try:
                done = table.commit(key, cas_token, fresh, number & 0xFFFF, 1)
            except LockTimeout:
                continue
            if key is own and done:
                os.write(pipe, struct.pack("<Q", number))


def read(table: LocationTable) -> None:
    source = random.Random(1)
    while True:
        payload = table.read_with_cas_token(source.choice(KEYS))[0]
        if payload is not None:
            parse(payload)
        for _, payload in table.scan(0, 1000)[0]:
            parse(payload)


def drain(pipe: int, last: int) -> int:
    while select.select([pipe], [], [], 0)[0]:
        data = os.read(pipe, 65_536)
        last = struct.unpack_from("<Q", data, len(data) - 8)[0]
    return last


def test_no_committed_record_is_lost_or_torn_under_kills(make_table):
    table = make_table(256)
    table.arena.lock_wait_ns = 2_000_000_000  # avoid lock timeouts on a loaded machine
    source = random.Random(3)
    pipes = [os.pipe() for _ in range(3)]
    last = [0, 0, 0]
    kills = 0
    with (
        child_processes(*(partial(write, table, n, 0, pipes[n][1]) for n in range(3))) as writers,
        child_processes(partial(read, table)) as readers,
    ):
        end = time.monotonic() + SECONDS
        while time.monotonic() < end or kills <= 10 * SECONDS or sum(last) <= 100:
            select.select([], [], [], source.uniform(0.0, 0.02))
            victim = source.randrange(3)
            os.kill(writers[victim], signal.SIGKILL)
            assert wait(writers[victim]) == -signal.SIGKILL
            kills += 1
            last[victim] = drain(pipes[victim][0], last[victim])
            payload = table.read_with_cas_token(b"own key of %d" % victim)[0]
            number = 0 if payload is None else parse(payload)[1]
            writers[victim] = spawn(partial(write, table, victim, number, pipes[victim][1]))
            assert number >= last[victim], "a committed record was lost"
            last[victim] = number
            if kills % 10 == 0:
                reclaim_leaked_slots(table, 1000)
                compact_table(table, os.sched_yield)
        assert os.waitpid(readers[0], os.WNOHANG) == (0, 0), "the reader found a torn record"
    for pipe in (end for pair in pipes for end in pair):
        os.close(pipe)
    reclaim_leaked_slots(table, 10_000_000)
    report = check_hash_table_consistency(table)
    assert (report.errors, report.leaked_slots) == ([], 0)
    assert report.free_slots + report.record_count == report.total_slots


def test_optimistic_commits_lose_no_update(make_table):
    """Four processes increment one record; every successful commit adds one."""
    table = make_table(64)
    table.arena.lock_wait_ns = 5_000_000_000
    assert table.commit(b"counter", 0, b"0", 0, 0)

    def count() -> None:
        done = 0
        while done < 1500:
            payload, cas_token = table.read_with_cas_token(b"counter")
            assert payload is not None
            os.sched_yield()  # let the other processes interleave
            done += table.commit(b"counter", cas_token, b"%d" % (int(payload) + 1), 0, 0)

    assert [wait(pid) for pid in [spawn(count) for _ in range(4)]] == [0] * 4
    assert table.read_with_cas_token(b"counter")[0] == b"6000"
    assert check_hash_table_consistency(table).leaked_slots == reclaim_leaked_slots(table, 1_000_000)


def test_check_during_concurrent_writes_finds_no_error(make_table):
    table = make_table(256)
    table.arena.lock_wait_ns = 2_000_000_000
    sink = os.open(os.devnull, os.O_WRONLY)
    with child_processes(partial(write, table, 0, 0, sink), partial(write, table, 1, 0, sink)):
        for _ in range(20):
            report = check_table_file(table.arena.path)
            assert (report.is_file_in_use, report.errors) == (True, [])
            # A slot whose list was busy is left to the scavenger.
            assert report.leaked_slots < 100
    os.close(sink)
