"""Tests for policy-defined counters in statistics and metrics."""

from __future__ import annotations

from proxy.limits.bounds import MAX_POLICY_METRICS
from proxy.shm.named_integers import NamedSharedIntegers
from proxy.shm.policy_counters import PolicyCounters
from sipherd.testing.policy_kit import PolicyKit
from tests.support.policy_text import EVERY_REQUEST
from tests.support.shm.processes import spawn, wait


def test_counters_are_shared_across_processes_by_name():
    shared_integers = NamedSharedIntegers.create(None, 4 * MAX_POLICY_METRICS)
    names = [f"figure{number}" for number in range(MAX_POLICY_METRICS)]

    def count() -> None:
        counters = PolicyCounters(shared_integers, reversed(names))
        for _ in range(1_000):
            counters.increment(names[7], 1)

    assert [wait(pid) for pid in [spawn(count) for _ in range(3)]] == [0, 0, 0]
    assert PolicyCounters(shared_integers, names).values() == dict.fromkeys(names, 0) | {names[7]: 3_000}


def test_new_counter_names_reuse_slots_of_old_ones():
    shared_integers = NamedSharedIntegers.create(None, 4)
    for number in range(1, 9):
        counters = PolicyCounters(shared_integers, [f"new{number}", "idle", f"other{number}"])
        counters.increment(f"new{number}", 5)
        counters.increment(f"other{number}", 7)
        assert counters.values() == {f"new{number}": 5, "idle": 0, f"other{number}": 7}


def test_policy_increments_declared_counters_only(tmp_path):
    script, settings = tmp_path / "policy.py", tmp_path / "sipherd.toml"
    script.write_text(f"{EVERY_REQUEST}    request.count(request.uri.user)\n    request.reply(404)\n")
    settings.write_text('node.protected_mode = false\nrouting.script = "policy.py"\nmetrics.counters = ["abroad"]')
    for kit in (PolicyKit(script), PolicyKit(settings=settings)):
        kit.request("OPTIONS", "sip:abroad@example.com")
        assert kit.count("policy:abroad") == 1
    assert kit.request("OPTIONS", "sip:other@example.com")[-1].message.status == 500
    assert "[metrics] counters has no other" in kit.log[0]
