"""The shared tables with fixed slots behind one interface, for the ageing test.

Each has room for `CAPACITY` keys in use. `retain` lets time pass in which only the given keys stay in use.
"""

from __future__ import annotations

from zlib import crc32

from proxy.limits.algorithms import ALGORITHM_TAILDROP
from proxy.shm import rate_limit_admin
from proxy.shm.draining_calls import CallIdsOfDrainingWorker
from proxy.shm.flood_sources import FloodSourceTable
from proxy.shm.gateway_table import CALL_LIMIT_OVERRIDE_FIELD, GatewayTable
from proxy.shm.named_integers import NamedSharedIntegers
from proxy.shm.nonce_table import NonceTable
from proxy.shm.profile_table import DialogProfileTable
from proxy.shm.rate_limit_layout import RateLimitIntervals
from proxy.shm.rate_limit_table import RateLimitTable
from proxy.shm.task_statistics import TaskStatistics

CAPACITY = 10
DAY_MS = 86_400_000


class SlotTable:
    """`store` adds a key with a value from 1 to 3, and may be repeated after a crash. `load` returns the value."""

    can_retain = True

    def __init__(self) -> None:
        self.table, self.now_ms, self.keys = self.create(), DAY_MS, []

    def retain(self, kept: dict[bytes, int]) -> None:
        self.now_ms += DAY_MS
        for key in self.keys:
            self.store(key, kept[key]) if key in kept else self.remove(key)
        self.keys = list(kept)

    def remove(self, key: bytes) -> None:
        """Do nothing, for a table that reuses the slots of idle keys."""


class Profiles(SlotTable):
    def create(self):
        return DialogProfileTable.create(None, CAPACITY, 3 * CAPACITY)

    def store(self, key, value):
        for member in range(value):
            self.table.add_dialog_within_limit(key, b"%016d" % member, 0, 0, 1, True)

    def load(self, key):
        return self.table.member_count(key, 1)

    def remove(self, key):
        for member in self.table.list_members(key):
            self.table.remove_dialog_from_profile(key, member, 1)
        self.table.free_empty_entries(0, self.table.profile_entry_capacity, 1)
        assert not self.table.has_profile_entry(key)


class Nonces(SlotTable):
    can_retain = False  # the oldest nonce is replaced, even if it is in use

    def create(self):
        return NonceTable.create(None, CAPACITY, 60_000, 0)

    def store(self, key, value):
        self.table.check_and_record_nonce_count(crc32(key), self.now_ms, value, 1, self.now_ms // 1_000)

    def load(self, key):
        return self.table.get_used_nonce_counts(crc32(key)).highest_nonce_count


class RateLimits(SlotTable):
    def create(self):
        return RateLimitTable.create(None, CAPACITY, RateLimitIntervals(), seed=7)

    def store(self, key, value):
        self.table.check_request(key, value, ALGORITHM_TAILDROP, self.now_ms)

    def load(self, key):
        return rate_limit_admin.dump_rate_limiter(self.table, key, self.now_ms)[0].limit


class Bans(SlotTable):
    def create(self):  # oversized, because a bucket holds only four bans
        return FloodSourceTable.create(None, 256, sampling_interval_ms=1_000, max_datagrams_per_interval=5)

    def store(self, key, value):
        self.table.insert_and_ban(crc32(key), self.now_ms + value, self.now_ms)

    def load(self, key):
        return dict(self.table.list_bans(self.now_ms))[crc32(key)]


class Gateways(SlotTable):
    def create(self):
        return GatewayTable.create(None, CAPACITY)

    def store(self, key, value):
        row = self.table.find_or_allocate_row(key, self.now_ms // 1_000)
        if not self.load(key):  # a reused row must be empty
            self.table.write_u32(row, CALL_LIMIT_OVERRIDE_FIELD, value)

    def load(self, key):
        return self.table.read_u32(self.table.find_row(key), CALL_LIMIT_OVERRIDE_FIELD)


class Integers(SlotTable):
    def create(self):
        return NamedSharedIntegers.create(None, CAPACITY)

    def store(self, key, value):
        self.table.arena.compare_swap_u64(self.table.find_or_allocate_integer(key, self.keys), 0, value)

    def load(self, key):
        return self.table.arena.u64(self.table.find_integer_offset(key))


class Tasks(SlotTable):
    def create(self):
        return TaskStatistics.create(None, CAPACITY)

    def store(self, key, value):
        row = self.table.claim_row(key.decode(), [name.decode() for name in self.keys])
        while row.restarts < value:
            row.record_restart()

    def load(self, key):
        return self.table.rows()[key.decode()].restarts


class DrainingCalls(SlotTable):
    def create(self):
        return CallIdsOfDrainingWorker.create()

    def store(self, key, value):
        for number in range(value):
            self.table.add(crc32(key, number))

    def load(self, key):
        return sum(self.table.contains_call(crc32(key, number)) for number in range(3))

    def remove(self, key):
        for number in range(3):
            self.table.remove(crc32(key, number))
        assert not self.load(key)


SLOT_TABLES = (Profiles, Nonces, RateLimits, Bans, Gateways, Integers, Tasks, DrainingCalls)
