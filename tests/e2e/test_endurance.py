"""Short variants of the load runs; loadtests/README.md has the long ones."""

from __future__ import annotations

import shutil

import pytest

from loadtests.speed.interfaces.catalog import CASES_BY_INTERFACE
from tests.support.servers.load_runs import run

pytestmark = pytest.mark.ours


def test_server_survives_10000_mutated_messages():
    report = run("reliability.mutate", "--count", 10_000, "--rest", 0, "--seed", 1)
    assert report["sent"] >= 10_000
    assert report["log_bytes"] < 1_000_000, "one line per event, limited per cause"


def test_server_survives_failing_system_calls():
    report = run("reliability.failing_calls", "--sample", 15, "--seed", 2)
    assert report["failed_calls"] >= 5


def test_warm_restart_of_five_thousand_phones():
    run("reliability.warm_restart", "--phones", 5_000, "--limit", 30)


CALLS = "caller,callee,forever,busy,decline,gone,cancel"


def test_every_call_has_one_cdr_and_no_dialog_is_left():
    options = ("--calls", 100, "--rate", 50, "--lifetime", 5, "--spread", 1, "--seed", 1)
    report = run("reliability.calls", *options, "--endings", CALLS, "--kills", 6)
    assert report["kills"] == 6
    assert report["records"] == 100


def test_killing_80_processes_of_all_roles_loses_nothing():
    load = ("--phones", 100, "--background", 300, "--calls-per-second", 10, "--seed", 1)
    report = run("reliability.kill_storm", "--roles", "all", "--kills", 80, "--pause", 0.2, *load)
    assert len(report["kills_by_role"]) >= 5
    assert "udp worker" in report["kills_by_role"]
    assert report["calls_ended"] > 20
    assert report["on_other_node"]["confirmed"] == report["in_database"]["confirmed"] > 20


def test_restart_after_killed_supervisor_keeps_bindings():
    options = ("--phones", 2_000, "--how", "supervisor", "--times", 1, "--limit", 30)
    report = run("reliability.warm_restart", *options)
    assert report["meanwhile"]["done"] > 20


def test_twelve_reloads_under_load():
    load = ("--rate", 300, "--phones", 60, "--calls-per-second", 10, "--repetitions", 10_000)
    report = run("reliability.reloads", "--times", 12, "--pause", 0, *load, "--seed", 1)
    assert report["edition"] == 9, "four of the twelve reloads are invalid"


def test_upgrade_under_load():
    load = ("--rate", 300, "--phones", 60, "--calls-per-second", 10, "--pause", 1)
    report = run("reliability.upgrades", "--times", 1, *load, "--gap", 5, "--seed", 1)
    assert report["probes"] > 250
    assert report["registrations"] > 50


@pytest.mark.parametrize("options", [(), ("--restore",)], ids=["in place", "by a backup"])
def test_upgrade_keeps_hidden_b2bua_transferred_and_parked_calls(options):
    report = run("reliability.upgrade_calls", "--calls", 1, *options)
    assert (report["calls"], report["lost"]) == (4, {})


@pytest.mark.skipif(not shutil.which("rtpengine"), reason="needs rtpengine")
def test_upgrade_keeps_calls_that_are_being_moved():
    report = run("reliability.upgrade_moves")
    assert (report["calls"], report["moving_after_upgrade"], report["cdrs_with_move"]) == (5, 5, 5)


def test_registration_avalanche_of_2000_phones():
    report = run("speed.avalanche", "--phones", 2_000, "--seconds", 2)
    assert report["challenged"] >= 2_000


def test_short_soak_test():
    options = ("--minutes", 0.06, "--every", 0.8, "--slice", 1.5, "--rate", 200)
    report = run("reliability.soak", *options)
    assert report["spoilt"] >= 50
    assert report["samples"] > 1


def test_double_overload_drops_no_established_call():
    # one core handles 3,000 per second
    load = ("--seconds", 3, "--rate", 6_000, "--policy-us", 300)
    report = run("speed.overload", *load, "--untimed", "--least", 100)
    assert report["byes"] > 100
    assert report["refreshes"] > 100
    assert report["shed"]["invites"] > 0
    assert report["shed"]["answered"] > 0


@pytest.mark.parametrize("interface", CASES_BY_INTERFACE)
def test_every_case_of_the_interfaces_benchmark_gets_its_result(interface):
    report = run("speed.interfaces", "--interfaces", interface, "--sizes", 1_500, "--rounds", 1, "--quiet-s", 0.05)
    assert report["failures"] == []
    assert len(report["rows"]) > 5
    if interface == "pair":
        assert report["rows"]["pair: an empty peer joins"]["1500"]["cpu_ms"] > 0
