"""Tests for two workers sharing a database: each query runs once and both get the result."""

from __future__ import annotations

from pathlib import Path

import pytest

from proxy.core.async_operations import TIMED_OUT, AsyncOperation
from proxy.features.auth.authentication import Authentication
from proxy.features.auth.nonce import DigestNonceIssuer
from proxy.features.auth.result_cache import RESULT_FOUND, RESULT_NOT_FOUND
from proxy.features.auth.user_lookup import PendingUserQuery
from proxy.limits.bounds import MAX_PENDING_POLICY_LOOKUPS
from sipherd.testing.fake_worker import SIGNING_SECRET
from tests.support.features.digest_auth import LIFETIME_MS, AuthWorld, FakeQueryResult, Phone


@pytest.fixture
def workers(tmp_path: Path) -> tuple[AuthWorld, AuthWorld]:
    """Return two workers that share the cache, the nonce table and the database."""
    for name in ("a", "b"):
        (tmp_path / name).mkdir()
    first, second = AuthWorld(tmp_path / "a"), AuthWorld(tmp_path / "b")
    second.table, second.nonce_table, second.database = (first.table, first.nonce_table, first.database)
    second.nonces = DigestNonceIssuer(SIGNING_SECRET, 2, lifetime_ms=LIFETIME_MS)
    second.start_worker()
    return first, second


def waiting_phone(world: AuthWorld, call: bytes, password: bytes = b"wonderland") -> Phone:
    """Return a phone of alice whose REGISTER is waiting in `world` for the database."""
    alice = Phone(world, b"alice", password)
    alice.call_id = call
    challenge = alice.request_challenges()[0]
    assert alice.send(headers=alice.authorization(challenge)) == []
    return alice


def forward_notifications(source: AuthWorld, target: AuthWorld) -> None:
    for notification in source.notifications:
        target.auth.user_lookup.on_worker_notification(notification)


def statuses(world: AuthWorld) -> list[int]:
    return [datagram.message.status for datagram in world.collect_sent_messages()]


def test_one_query_serves_both_workers(workers):
    first, second = workers
    first.database.is_unresponsive = True
    for world, call in ((first, b"one"), (second, b"two"), (first, b"three")):
        waiting_phone(world, call)
    assert len(first.database.queries) == 1
    first.database.complete_queries()
    assert first.notifications == [b"\1s" + b"example.com\0alice"]
    forward_notifications(first, second)
    assert (statuses(first), statuses(second)) == ([200, 200], [200])
    assert [world.auth.user_lookup.waiters_by_cache_key for world in workers] == [{}, {}]
    names = ("auth_fetches", "auth_waits", "auth_fetch_failures")
    assert [first.count(f"sipherd:{name}") for name in names] == [1, 2, 0]


def test_new_password_is_accepted_while_another_worker_queries_it(workers):
    """Two phones of one user switch to the new password at the same time."""
    first, second = workers
    assert Phone(first, b"alice", b"wonderland").register() == 200
    first.database.users[b"alice"] = b"new"
    first.database.is_unresponsive = True
    for world in workers:
        world.wait(3)
    for world, call in ((first, b"one"), (second, b"two"), (first, b"three")):
        waiting_phone(world, call, b"new")
    assert len(first.database.queries) == 2
    first.database.complete_queries()
    forward_notifications(first, second)
    assert (statuses(first), statuses(second)) == ([200, 200], [200])


def test_expiring_entry_is_refreshed_by_one_worker(workers):
    assert Phone(workers[0], b"alice", b"wonderland").register() == 200
    workers[0].database.is_unresponsive = True
    for seconds in (500, 200):  # second round: expired while the database is down
        for world in workers:
            users = world.auth.user_lookup
            users.mark_db_down() if seconds == 200 else users.mark_db_up()
            world.wait(seconds)
            assert users.get_cached(world.auth.build_subscriber_query(b"alice", b"example.com", b"example.com"))
    assert len(workers[0].database.queries) == 3


@pytest.mark.parametrize(("state", "status"), [(RESULT_FOUND, 503), (RESULT_NOT_FOUND, 401)])
def test_result_that_could_not_be_cached(workers, state, status):
    """A full cache must not cause a 401 that makes a phone discard its password."""
    _, second = workers
    second.database.is_unresponsive = True
    waiting_phone(second, b"one")
    second.auth.user_lookup.on_worker_notification(bytes((state,)) + b"sexample.com\0alice")
    assert statuses(second) == [status]


def test_each_waiting_request_has_its_own_timeout(workers):
    first, _ = workers
    first.database.is_unresponsive = True
    waiting_phone(first, b"one")
    first.wait(1)
    waiting_phone(first, b"two")
    assert [datagram.message.status for datagram in first.wait(1.1)] == [503]
    first.database.complete_queries()
    assert statuses(first) == [200]


def test_worker_that_times_out_reports_outage_to_others(workers):
    first, second = workers
    first.database.is_unresponsive = True
    waiting_phone(first, b"one")
    assert [datagram.message.status for datagram in first.wait(2)] == [503]
    assert first.auth.user_lookup.is_db_down
    assert not second.auth.user_lookup.is_db_down
    assert first.notifications == [b"\3sexample.com\0alice"]
    forward_notifications(first, second)
    assert second.auth.user_lookup.is_db_down
    first.notifications.clear()
    first.database.is_unresponsive = False
    first.wait(1)
    assert Phone(first, b"bob", b"builder").register() == 200
    forward_notifications(first, second)
    assert not second.auth.user_lookup.is_db_down, "the recovery is reported too"


def test_negative_result_and_failure_are_shared_between_workers(workers):
    first, second = workers
    first.database.is_unresponsive = True
    del first.database.users[b"alice"]
    waiting_phone(first, b"one")
    waiting_phone(second, b"two")
    first.database.complete_queries()
    forward_notifications(first, second)
    assert (statuses(first), statuses(second)) == ([401], [401])
    for world in workers:
        world.wait(40)
    first.notifications.clear()
    first.database.is_down = True
    waiting_phone(first, b"three")
    waiting_phone(second, b"four")
    first.database.complete_queries()
    forward_notifications(first, second)
    assert (statuses(first), statuses(second)) == ([503], [503])
    assert first.count("sipherd:auth_fetch_failures") == 1


def test_crash_of_querying_worker_delays_others_without_503(workers):
    first, second = workers
    first.database.is_unresponsive = True
    waiting_phone(first, b"one")
    waiting_phone(second, b"two")
    waiting_phone(second, b"three")
    first.database.pending_queries.clear()  # the query is lost with the first worker
    assert second.wait(2) == []
    assert len(first.database.queries) == 2
    first.database.complete_queries()
    assert statuses(second) == [200, 200]


def test_waiting_requests_per_user_are_limited(workers):
    first, _ = workers
    first.database.is_unresponsive = True
    for number in range(64):
        waiting_phone(first, b"call-%d" % number)
    alice = Phone(first, b"alice", b"wonderland")
    alice.call_id = b"one-more"
    assert alice.send(headers=alice.authorization(alice.request_challenges()[0]))[0].status == 503
    first.database.complete_queries()
    assert statuses(first) == [200] * 64


def test_worker_with_too_many_pending_operations_sends_no_query(tmp_path: Path) -> None:
    world = AuthWorld(tmp_path)
    for _ in range(MAX_PENDING_POLICY_LOOKUPS):
        world.worker.pending_policy_operations.try_add_with_timeout(AsyncOperation(), 9.0, world.worker.now)
    assert Phone(world, b"alice", b"wonderland").register() == 503
    assert (world.database.queries, world.auth.user_lookup.is_db_down) == ([], False)


def test_failed_statement_affects_only_its_user(workers):
    first, second = workers
    first.database.failing_users.add(b"bob")
    bob = Phone(first, b"bob", b"builder")
    assert bob.register() == 503
    forward_notifications(first, second)
    for world in workers:
        assert Phone(world, b"alice", b"wonderland").register() == 200
    assert not first.auth.user_lookup.is_db_down
    assert not second.auth.user_lookup.is_db_down
    second.auth.user_lookup.mark_db_down()
    second.auth.user_lookup.on_worker_notification(first.notifications[0])
    assert not second.auth.user_lookup.is_db_down, "a database that returns an error is up"
    second.database.users[b"carol"] = b"christmas"
    assert Phone(second, b"carol", b"christmas").register() == 200, "it is queried again at once"


def test_only_first_cached_user_waits_for_hanging_database(workers):
    """This applies after the cache TTL has passed, for as long as the outage lasts."""
    first, _ = workers
    names = (b"alice", b"bob")
    phones = [Phone(first, name, first.database.users[name]) for name in names]
    assert [phone.register() for phone in phones] == [200, 200]
    first.database.is_unresponsive = True
    first.wait(700)
    alice, bob = phones
    challenges = {phone: phone.request_challenges()[0] for phone in phones}
    assert alice.send(headers=alice.authorization(challenges[alice])) == []
    assert [datagram.message.status for datagram in first.wait(2.1)] == [200]
    query_count = len(first.database.queries)
    for nc in range(2, 60):
        first.wait(1)
        for phone in (alice, bob):
            assert phone.send(headers=phone.authorization(challenges[phone], nc=nc))[0].status == 200
    assert {fields[0] for _, fields in first.database.queries[query_count:]} == {b"alice"}, (
        "only one user's query is sent"
    )
    first.database.complete_queries()
    assert not first.auth.user_lookup.is_db_down


def test_one_lost_result_is_not_an_outage(workers):
    first, _ = workers
    first.database.is_unresponsive = True
    waiting_phone(first, b"one")
    first.database.pending_queries.clear()
    first.wait(1)
    first.database.is_unresponsive = False
    bob = Phone(first, b"bob", b"builder")
    assert bob.register() == 200
    assert [datagram.message.status for datagram in first.wait(1.1)] == [503]
    assert not first.auth.user_lookup.is_db_down
    first.wait(3)
    alice = Phone(first, b"alice", b"wonderland")
    alice.call_id = b"again"
    assert alice.register() == 200


def test_slow_database_is_not_down_and_late_results_are_used(workers):
    """Otherwise, under load faster than the database responds, every query would be wasted."""
    first, second = workers
    assert Phone(first, b"bob", b"builder").register() == 200
    forward_notifications(first, second)
    first.notifications.clear()
    first.database.is_unresponsive = True
    waiting_phone(first, b"one")
    waiting_phone(second, b"two")
    pending = first.database.pending_queries[0][2]
    pending.finish(TIMED_OUT)
    forward_notifications(first, second)
    assert (statuses(first), statuses(second)) == ([503], [503])
    assert not first.auth.user_lookup.is_db_down
    assert not second.auth.user_lookup.is_db_down
    second.auth.user_lookup.mark_db_down(), forward_notifications(first, second)
    assert second.auth.user_lookup.is_db_down, "a timeout does not mark the database as up"
    second.auth.user_lookup.mark_db_up()
    first.database.complete_queries()
    for world in workers:
        alice = Phone(world, b"alice", b"wonderland")
        alice.call_id = b"again"
        assert alice.register() == 200
    assert len(first.database.queries) == 2, "one query for Bob and one for Alice"


def test_database_counts_as_slow_not_down_while_it_responds(workers):
    users = workers[0].auth.user_lookup
    query = users.worker.features[Authentication].build_subscriber_query(b"alice", b"example.com", b"example.com")
    users.mark_db_up()
    for seconds, is_down in ((1.9, False), (0.1, True)):
        workers[0].wait(seconds)
        PendingUserQuery(users, query).finish(TIMED_OUT)
        assert users.is_db_down == is_down


def test_late_failure_is_not_an_outage(workers):
    """The waiting requests have already timed out."""
    first, _ = workers
    assert Phone(first, b"bob", b"builder").register() == 200
    first.database.is_unresponsive = True
    waiting_phone(first, b"one")
    pending = first.database.pending_queries[0][2]
    pending.finish(TIMED_OUT)
    assert statuses(first) == [503]
    first.notifications.clear()
    pending.finish(FakeQueryResult(1, []))
    assert (first.notifications, first.auth.user_lookup.is_db_down) == ([], False)


@pytest.mark.parametrize("exists", [True, False])
def test_lost_result_notification_causes_delay_but_no_503(workers, exists):
    first, second = workers
    if not exists:
        del first.database.users[b"alice"]
    first.database.is_unresponsive = True
    waiting_phone(first, b"one")
    waiting_phone(second, b"two")
    first.database.complete_queries()
    assert [datagram.message.status for datagram in second.wait(2.1)] == [200 if exists else 401]


def test_timed_out_query_uses_result_cached_by_another_worker(tmp_path: Path) -> None:
    world = AuthWorld(tmp_path)
    world.database.is_unresponsive = True
    waiting_phone(world, b"one")
    world.auth.user_lookup.user_cache.store_result(b"sexample.com\0alice", RESULT_NOT_FOUND, b"", world.worker.wall)
    assert [datagram.message.status for datagram in world.wait(2.1)] == [401]


def test_result_cached_just_before_waiting_is_returned_immediately(tmp_path: Path) -> None:
    """At startup the storage process preloads all users without notifying the workers."""
    world = AuthWorld(tmp_path)
    users = world.auth.user_lookup
    query = world.auth.build_subscriber_query(b"alice", b"example.com", b"example.com")
    assert users.get_cached(query) is None
    users.user_cache.store_result(query.cache_key, RESULT_FOUND, b"password", world.worker.wall)
    with pytest.raises(StopIteration) as stopped:
        next(users.wait_for_result(query).__await__())
    assert stopped.value.value.encoded_rows == b"password"
    assert not users.waiters_by_cache_key
    assert not world.database.queries


def test_wrong_password_gets_401_immediately_while_database_is_down(workers):
    """No password can have changed while the database is down."""
    first, _ = workers
    alice = Phone(first, b"alice", b"wonderland")
    assert alice.register() == 200
    first.database.is_unresponsive = True
    first.auth.user_lookup.mark_db_down()
    first.wait(4)
    guesser = Phone(first, b"alice", b"guess")
    guesser.call_id = b"guess"
    assert guesser.register() == 401
