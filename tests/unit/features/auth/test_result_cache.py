"""Tests for the database result cache shared by a node's workers, and its capacity rules."""

from __future__ import annotations

from pathlib import Path

import pytest

from proxy.features.auth.result_cache import RESULT_FOUND, RESULT_NOT_FOUND, RESULT_PENDING, UserCache
from proxy.shm.query_cache_table import QueryCacheTable

CAPACITY = 400
NOW = 1_700_000_000


class RacingCacheTable(QueryCacheTable):
    """A table in which another process commits between snapshot and commit, `times` times."""

    FILE_TYPE_TAG = b"answers"
    times = 0

    def read_with_cas_token(self, key: bytes) -> tuple[bytes | None, int]:
        snapshot = super().read_with_cas_token(key)
        if self.times:
            self.times -= 1
            assert self.commit(key, snapshot[1], b"\1" + bytes(8), NOW, 0)
        return snapshot


@pytest.fixture
def cache(tmp_path: Path) -> UserCache:
    table = RacingCacheTable.create(str(tmp_path / "answers.table"), CAPACITY)
    return UserCache(table, ttl=600, negative_ttl=30, max_age_while_db_down_s=86_400)


def fill_with_unknown_users(cache: UserCache, now: int = NOW) -> int:
    """Cache negative results for many unknown user names; return how many were stored."""
    return sum(cache.store_result(b"nobody %d" % n, RESULT_NOT_FOUND, b"", now) for n in range(CAPACITY))


def test_negative_entries_leave_capacity_for_real_users(cache):
    cache.store_result(b"bob", RESULT_FOUND, b"his hashes", NOW)
    assert fill_with_unknown_users(cache) == cache.table.capacity // 4
    hashes = b"\n" + bytes(range(256)) + b" "  # may be any bytes
    assert cache.store_result(b"alice", RESULT_FOUND, hashes, NOW)
    assert cache.get_result(b"alice").encoded_rows == hashes
    assert cache.get_result(b"bob").lookup_status == RESULT_FOUND
    for n in range(CAPACITY):
        cache.invalidate(b"nobody %d" % n)
    assert cache.store_result(b"nobody", RESULT_NOT_FOUND, b"", NOW + 1), "capacity is free again"


def test_real_users_do_not_reduce_negative_entry_quota(cache):
    """The count is stored in the table, so it applies to all processes at all times."""
    for n in range(50):
        cache.store_result(b"user %d" % n, RESULT_FOUND, b"", NOW)
    assert fill_with_unknown_users(cache, NOW + 1) == cache.table.capacity // 4
    assert not cache.store_result(b"one more", RESULT_NOT_FOUND, b"", NOW + 2)


def test_deleted_user_loses_cached_password_even_if_quota_is_full(cache):
    cache.store_result(b"bob", RESULT_FOUND, b"his hashes", NOW)
    fill_with_unknown_users(cache)
    assert not cache.store_result(b"bob", RESULT_NOT_FOUND, b"", NOW)
    assert cache.get_result(b"bob").lookup_status == RESULT_PENDING


def test_concurrently_written_entry_is_still_replaced(cache):
    """Otherwise a password that an operator has flushed would stay valid."""
    assert not cache.invalidate(b"bob"), "there is no entry to invalidate"
    for times, is_done in ((4, True), (5, False)):
        cache.table.times = times
        assert cache.store_result(b"bob", RESULT_FOUND, b"his hashes", NOW) == is_done
        cache.table.times = times
        assert cache.invalidate(b"bob") == is_done
        assert cache.get_result(b"bob").lookup_status == (RESULT_PENDING if is_done else RESULT_FOUND)


def test_only_one_process_queries_at_a_time(cache):
    seen = cache.get_result(b"bob")  # seen by several processes at once
    assert [cache.try_lock_key_for_database_query(b"bob", seen, NOW) for _ in "abc"] == [True, False, False]
    for since, may in ((2, False), (3, True)):
        assert cache.try_lock_key_for_database_query(b"bob", cache.get_result(b"bob"), NOW + since) == may
    fill_with_unknown_users(cache)
    for _ in range(2):  # the pending query cannot be recorded, so each process queries
        assert cache.try_lock_key_for_database_query(b"eve", cache.get_result(b"eve"), NOW)
    cache.store_result(b"alice", RESULT_FOUND, b"her hashes", NOW)
    assert [cache.try_lock_key_for_database_query(b"alice", cache.get_result(b"alice"), NOW + 450) for _ in "ab"] == [
        True,
        False,
    ]
    alice = cache.get_result(b"alice")
    assert (alice.lookup_status, alice.encoded_rows, alice.result_received_at) == (RESULT_FOUND, b"her hashes", NOW)
    assert [cache.needs_refresh(alice, NOW + 450 + later) for later in (2, 3)] == [False, True]


@pytest.mark.parametrize("state", [RESULT_FOUND, RESULT_NOT_FOUND])
def test_entry_with_one_second_ttl_is_queried_again_after_expiry(cache, state):
    """No other process has a query pending, so waiting for one would never succeed."""
    short_ttl_cache = UserCache(cache.table, ttl=1, negative_ttl=1, max_age_while_db_down_s=60)
    short_ttl_cache.store_result(b"bob", state, b"", NOW)
    reservations = [
        short_ttl_cache.try_lock_key_for_database_query(b"bob", short_ttl_cache.get_result(b"bob"), NOW + since)
        for since in (0, 1, 1, 2)
    ]
    assert reservations == [False, True, False, False]


def test_usable_entry_does_not_expire_from_table(cache):
    cache.store_result(b"bob", RESULT_FOUND, b"", NOW)
    cache.store_result(b"eve", RESULT_NOT_FOUND, b"", NOW)
    for since, seconds in ((3, 30), (27, 30), (30, 33)):  # while a query is pending
        assert cache.try_lock_key_for_database_query(b"eve", cache.get_result(b"eve"), NOW + since)
        assert cache.table.expires_at(b"eve") == NOW + seconds
    assert cache.try_lock_key_for_database_query(b"carol", cache.get_result(b"carol"), NOW)
    assert [cache.table.expires_at(name) - NOW for name in (b"bob", b"carol")] == [86_400, 3]
    assert cache.table.total_item_count == 2, "a pending query counts too, because its name may be made up"


def test_corrupt_entry_is_treated_as_missing(cache):
    for payload in (b"", b"\1short", bytes(20), b"\4" * 20):
        cas_token = cache.table.read_with_cas_token(b"bob")[1]
        cache.table.commit(b"bob", cas_token, payload, NOW, 0)
        assert cache.get_result(b"bob").lookup_status == RESULT_PENDING


@pytest.mark.parametrize(
    ("state", "seconds", "is_fresh", "is_ageing", "is_tolerable"),
    [
        (RESULT_FOUND, 449, True, False, True),
        (RESULT_FOUND, 450, True, True, True),
        (RESULT_FOUND, 600, False, True, True),
        (RESULT_FOUND, 86_400, False, True, False),
        (RESULT_NOT_FOUND, 29, True, False, False),
        (RESULT_NOT_FOUND, 30, False, False, False),
        (RESULT_NOT_FOUND, 450, False, False, False),
    ],
)
def test_entry_freshness_by_age(cache, state, seconds, is_fresh, is_ageing, is_tolerable):
    cache.store_result(b"bob", state, b"x", NOW)
    entry = cache.get_result(b"bob")
    checks = [
        check(entry, NOW + seconds) for check in (cache.is_fresh, cache.needs_refresh, cache.is_usable_while_db_down)
    ]
    assert checks == [is_fresh, is_ageing, is_tolerable]


def test_user_is_still_queried_when_cache_is_full(cache):
    """Every process queries, because the pending query cannot be recorded."""
    for n in range(2 * CAPACITY):
        cache.store_result(b"user %d" % n, RESULT_FOUND, b"", NOW)
    for _ in range(2):
        assert cache.try_lock_key_for_database_query(b"bob", cache.get_result(b"bob"), NOW)


def test_busy_lock_causes_extra_query_but_no_error(cache):
    table = cache.table
    cache.store_result(b"bob", RESULT_FOUND, b"old", NOW)
    hashed = table.hash_key(b"bob")
    table.lock_stripe(hashed & table.lock_stripe_mask)
    assert cache.try_lock_key_for_database_query(b"bob", cache.get_result(b"bob"), NOW + 450)
    assert (cache.store_result(b"bob", RESULT_FOUND, b"new", NOW + 450), cache.invalidate(b"bob")) == (False, False)
    table.arena.unlock(table.stripe_lock_offset(hashed))
    assert cache.get_result(b"bob").encoded_rows == b"old"
