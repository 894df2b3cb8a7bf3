"""Tests for how a user's watchers are distributed over table records."""

from __future__ import annotations

from proxy.limits.bounds import MAX_BLF_WATCHERS_PER_TABLE_RECORD
from proxy.registrar.binding import Binding, encode_bindings
from proxy.shm.location_table import LocationTable
from proxy.subscriptions.subscriptions import (
    MAX_SUBSCRIPTION_RECORD_BYTES,
    Subscriptions,
    decode_watchers,
    parse_event_package,
    subscription_id,
    subscription_keys,
)
from proxy.versions.hlc import HybridClock
from tests.support.shm.racing_table import RacingTable

NOW = 1_700_000_000
AOR = b"103@example.com"


def watcher_named(call_id: bytes, contact: bytes = b"sip:104@192.0.2.4") -> Binding:
    watcher = Binding(contact, call_id, 1)
    watcher.instance, watcher.expires_at = subscription_id(call_id, b"t"), NOW + 600
    return watcher


def test_watchers_with_long_contacts_use_more_records(tmp_path):
    table = LocationTable.create(str(tmp_path / "watchers"), 1_000)
    subscriptions = Subscriptions(table, HybridClock())
    for number in range(MAX_BLF_WATCHERS_PER_TABLE_RECORD):
        watcher = watcher_named(b"%d" % number, b"sip:" + b"x" * 1_000)
        assert subscriptions.save_subscription(AOR, watcher, NOW * 1_000)
    assert len(subscriptions.list_subscriptions(AOR)) == MAX_BLF_WATCHERS_PER_TABLE_RECORD
    assert max(len(table.read(key) or b"") for key in subscription_keys(AOR)) <= MAX_SUBSCRIPTION_RECORD_BYTES


def test_subscriptions_with_same_call_id_but_other_tag_are_distinct(tmp_path):
    subscriptions = Subscriptions(LocationTable.create(str(tmp_path / "w"), 100), HybridClock())
    binding, other = watcher_named(b"1"), watcher_named(b"1")
    other.instance = subscription_id(b"1", b"another tag")
    assert all(subscriptions.save_subscription(AOR, subscription, NOW * 1_000) for subscription in (binding, other))
    assert {subscription.instance for subscription in subscriptions.list_subscriptions(AOR)} == {
        binding.instance,
        other.instance,
    }


def test_corrupt_record_has_no_watchers():
    assert decode_watchers(encode_bindings([watcher_named(b"1")])[:-9]) == []


def test_later_write_has_higher_version_despite_slow_clock(tmp_path):
    table = LocationTable.create(str(tmp_path / "watchers"), 100)
    versions = []
    for lead_ms in (60_000, 0):  # each node has a clock of its own
        node = Subscriptions(table, HybridClock())
        assert node.save_subscription(AOR, watcher_named(b"1"), NOW * 1_000 + lead_ms)
        versions += [subscription.replication_version for subscription in node.list_subscriptions(AOR)]
    assert versions[0] < versions[1]


def test_watcher_lookup_needs_exact_name_or_contact(tmp_path):
    subscriptions = Subscriptions(LocationTable.create(str(tmp_path / "w"), 100), HybridClock())
    assert subscriptions.save_subscription(AOR, watcher_named(b"21", b"sip:104@192.0.2.44"), NOW * 1_000)
    assert subscriptions.find_subscription(AOR, subscription_id(b"1", b"t")) is None
    assert subscriptions.find_by_contact(AOR, b"sip:104@192.0.2.4") == []


def test_event_package_name_is_normalised():
    assert parse_event_package(b"Presence ;id=1") == b"presence"


def test_two_workers_may_add_watchers_of_one_user_concurrently(tmp_path):
    table = RacingTable.create(str(tmp_path / "watchers"), 100)
    subscriptions = Subscriptions(table, HybridClock())
    table.competing_write = lambda: subscriptions.save_subscription(AOR, watcher_named(b"theirs"), NOW * 1_000)
    table.race_count = 1
    assert subscriptions.save_subscription(AOR, watcher_named(b"ours"), NOW * 1_000)
    assert {subscription.call_id for subscription in subscriptions.list_subscriptions(AOR)} == {b"ours", b"theirs"}


def test_name_that_is_suffix_of_another_does_not_enter_full_record(tmp_path):
    table = LocationTable.create(str(tmp_path / "watchers"), 100)
    subscriptions = Subscriptions(table, HybridClock())
    for call_id in (*(b"%d-a" % number for number in range(MAX_BLF_WATCHERS_PER_TABLE_RECORD)), b"a"):
        assert subscriptions.save_subscription(AOR, watcher_named(call_id), NOW * 1_000)
    counts = [len(decode_watchers(table.read(key))) for key in subscription_keys(AOR)[:2]]
    assert counts == [MAX_BLF_WATCHERS_PER_TABLE_RECORD, 1]
