"""The mapping of calls to workers: 1024 shards of Call-ID hashes, each owned by one worker.

The file has 1024 u16 worker indexes from offset 4096. The supervisor rewrites it when new workers
take over, while no worker is reading a socket.
"""

from __future__ import annotations

from proxy.errors import ShmError
from proxy.shm import layout
from proxy.shm.arena import Arena

FILE_TYPE_TAG = b"shards"
FILE_LAYOUT_DESCRIPTION = "1024 x u16 worker"
SHARD_COUNT = 1024

_SHARDS_OFFSET = layout.HEADER_BYTES
_SHARD_INDEX_MASK = SHARD_COUNT - 1


class CallIdToWorkerMap:
    """The table that maps Call-ID hashes to workers. The supervisor writes it; workers read."""

    def __init__(self, arena: Arena) -> None:
        self.arena = arena

    @staticmethod
    def create(path: str | None, workers: int) -> CallIdToWorkerMap:
        """Create a table that divides the Call-ID hashes evenly among the workers 0 to `workers` - 1."""
        size = _SHARDS_OFFSET + 2 * SHARD_COUNT
        arena = layout.allocate_shared_file(path, size)
        layout.write_file_header(arena, FILE_TYPE_TAG, FILE_LAYOUT_DESCRIPTION, (SHARD_COUNT,))
        shards = CallIdToWorkerMap(arena)
        shards.distribute_shards(list(range(workers)))
        return shards

    @staticmethod
    def from_shared_memory(arena: Arena) -> CallIdToWorkerMap:
        """Attach to the Call-ID-to-worker table in an existing shared memory mapping, without modifying it."""
        header = layout.read_shared_file_header(arena, FILE_TYPE_TAG, FILE_LAYOUT_DESCRIPTION)
        layout.raise_if_file_header_invalid(
            arena, header.sizes_and_offsets[0] != SHARD_COUNT or arena.size < _SHARDS_OFFSET + 2 * SHARD_COUNT
        )
        return CallIdToWorkerMap(arena)

    def owning_worker(self, call_id_hash: int) -> int:
        """Return the index of the worker that owns a Call-ID hash."""
        return self.arena.u16(_SHARDS_OFFSET + 2 * (call_id_hash & _SHARD_INDEX_MASK))

    def assign_shard(self, shard: int, worker: int) -> None:
        """Make a worker responsible for one shard, a fixed subset of all Call-ID hashes."""
        if not 0 <= shard < SHARD_COUNT:
            raise ShmError(f"there is no shard {shard}")
        self.arena.put_u16(_SHARDS_OFFSET + 2 * shard, worker)

    def distribute_shards(self, workers: list[int]) -> None:
        """Divide the Call-ID hash space (its shards) evenly among these workers, round-robin."""
        for shard in range(SHARD_COUNT):
            self.assign_shard(shard, workers[shard % len(workers)])

    def copy(self) -> CallIdToWorkerMap:
        """Return a copy of this mapping from Call-ID hashes to workers. Later changes to the shared
        table do not affect the copy.
        """
        copied = CallIdToWorkerMap.create(None, 1)
        copied.distribute_shards([self.owning_worker(shard) for shard in range(SHARD_COUNT)])
        return copied
