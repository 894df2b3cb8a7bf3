"""After an upgrade, the new program maps the shared tables in use without changing them."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from typing import Any

import pytest

from proxy.errors import LockTimeout, ShmError
from proxy.shm.arena import Arena
from proxy.shm.changes import ChangeLogRingBuffer
from proxy.shm.database_table_cache import SharedDatabaseTableCache
from proxy.shm.destination_table import DestinationHealthTable
from proxy.shm.dialog_table import DialogTable
from proxy.shm.draining_calls import CallIdsOfDrainingWorker
from proxy.shm.flood_sources import FloodSourceTable
from proxy.shm.gateway_table import GatewayTable
from proxy.shm.inbox import InterProcessQueue
from proxy.shm.location_table import LocationTable
from proxy.shm.named_integers import NamedSharedIntegers
from proxy.shm.nonce_table import NonceTable
from proxy.shm.process_table import ProcessTable
from proxy.shm.profile_table import DialogProfileTable
from proxy.shm.query_cache_table import QueryCacheTable
from proxy.shm.rate_limit_layout import RateLimitIntervals
from proxy.shm.rate_limit_table import RateLimitTable
from proxy.shm.shards import CallIdToWorkerMap
from proxy.shm.shared_byte_string import SharedByteString
from proxy.shm.shared_cluster_state import SharedClusterState
from proxy.shm.worker_table import WorkerTable

TIMING = RateLimitIntervals(10_000, 10_000, 200, False, 3_600_000)
KINDS: dict[str, tuple[Callable[[str], Any], Callable[[Arena], Any]]] = {
    "answers": (lambda path: QueryCacheTable.create(path, 64), QueryCacheTable.from_shared_memory),
    "changes": (lambda path: ChangeLogRingBuffer.create(path, 64), ChangeLogRingBuffer.from_shared_memory),
    "cluster": (
        lambda path: SharedClusterState.create(path, 1, ("vip",)),
        lambda arena: SharedClusterState.from_shared_memory(arena, 1, ("vip",)),
    ),
    "destinations": (lambda path: DestinationHealthTable.create(path, 64), DestinationHealthTable.from_shared_memory),
    "dialogs": (lambda path: DialogTable.create(path, 64), DialogTable.from_shared_memory),
    "gateways": (lambda path: GatewayTable.create(path, 8), GatewayTable.from_shared_memory),
    "inbox": (lambda path: InterProcessQueue.create(path, 4_096), InterProcessQueue.from_shared_memory),
    "kept": (CallIdsOfDrainingWorker.create, CallIdsOfDrainingWorker.from_shared_memory),
    "location": (lambda path: LocationTable.create(path, 64), LocationTable.from_shared_memory),
    "nonces": (lambda path: NonceTable.create(path, 100, 300_000, 1), NonceTable.from_shared_memory),
    "page": (SharedByteString.create, SharedByteString.from_shared_memory),
    "pipes": (lambda path: RateLimitTable.create(path, 16, TIMING, seed=7), RateLimitTable.from_shared_memory),
    "places": (WorkerTable.create, WorkerTable.from_shared_memory),
    "profiles": (lambda path: DialogProfileTable.create(path, 16, 16), DialogProfileTable.from_shared_memory),
    "rows": (lambda path: SharedDatabaseTableCache.create(path, 2, 4_096), SharedDatabaseTableCache.from_shared_memory),
    "shards": (lambda path: CallIdToWorkerMap.create(path, 3), CallIdToWorkerMap.from_shared_memory),
    "slots": (lambda path: ProcessTable.create(path, 4, 3), ProcessTable.from_shared_memory),
    "sources": (
        lambda path: FloodSourceTable.create(path, 64, sampling_interval_ms=2_000, max_datagrams_per_interval=9),
        FloodSourceTable.from_shared_memory,
    ),
    "words": (lambda path: NamedSharedIntegers.create(path, 8), NamedSharedIntegers.from_shared_memory),
}


@pytest.mark.parametrize("name", KINDS)
def test_mapping_an_inherited_table_does_not_modify_it(tmp_path, name):
    create, over = KINDS[name]
    path = tmp_path / name
    created = create(str(path))
    before = path.read_bytes()
    inherited = over(Arena.inherit(created.arena.descriptor, name))
    assert type(inherited) is type(created)
    assert inherited.arena.size == created.arena.size
    assert path.read_bytes() == before
    # change the capacity and fix up the header checksum
    created.arena.put_u64(64, 2 * created.arena.u64(64))
    created.arena.put_u64(256, created.arena.hash_range(0, 256, 1))
    with pytest.raises(ShmError, match="has an inconsistent header"):
        over(Arena.inherit(created.arena.descriptor, name))
    created.arena.put_u32(8, 999)  # the layout version
    with pytest.raises(ShmError, match=f"{name} has layout version 999"):
        over(Arena.inherit(created.arena.descriptor, name))


@pytest.mark.parametrize("name", KINDS)
def test_table_of_another_type_is_rejected(tmp_path, name):
    other = "page" if name != "page" else "shards"
    table = KINDS[other][0](str(tmp_path / other))
    with pytest.raises(ShmError, match=r"is not a \w+ file"):
        KINDS[name][1](Arena.inherit(table.arena.descriptor, name))


def test_inherited_table_keeps_its_records_and_held_locks(tmp_path):
    table = LocationTable.create(str(tmp_path / "t"), 64)
    assert table.commit(b"alice", 0, b"payload", 9, 1)
    arena = Arena.inherit(table.arena.descriptor, "t")
    other = LocationTable.from_shared_memory(arena)
    assert other.read_with_cas_token(b"alice")[0] == b"payload"
    assert other.count == 1
    stripe_at = table.stripe_lock_offset(table.hash_key(b"alice"))
    locked_fd = os.eventfd(0)
    if (pid := os.fork()) == 0:
        table.arena.lock(stripe_at)
        os.eventfd_write(locked_fd, 1)
        while True:
            signal.pause()  # until it is killed
    os.eventfd_read(locked_fd)
    try:
        with pytest.raises(LockTimeout):
            LocationTable.from_shared_memory(Arena.inherit(table.arena.descriptor, "t")).commit(
                b"alice", 0, b"new", 9, 1
            )
    finally:
        os.kill(pid, 9)
        os.waitpid(pid, 0)


def test_anonymous_memory_can_be_inherited_by_descriptor():
    ring = InterProcessQueue.create(None, 4_096)
    ring.push(0, b"", 0, b"hello")
    inbox = InterProcessQueue.from_shared_memory(Arena.inherit(ring.arena.descriptor, "ring"))
    assert [data for _, _, _, data in inbox.pop_batch(9)] == [b"hello"]


def test_descriptor_that_is_not_shared_memory_is_rejected():
    pipe = os.pipe()
    with pytest.raises(ShmError, match="is not a shared memory file"):
        Arena.inherit(pipe[0], "pipe")
    for descriptor in pipe:
        os.close(descriptor)
    with pytest.raises(ShmError, match="cannot be mapped: Bad file descriptor"):
        Arena.inherit(1 << 30, "nothing")  # above the descriptor limit of any process
