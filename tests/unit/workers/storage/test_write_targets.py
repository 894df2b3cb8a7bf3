"""A change is written once to each set of replicas, and not at all if an independent database would miss it."""

from __future__ import annotations

import pytest

from workers.storage.write_targets import ServerState, choose_write_targets

STATES = {
    "down": None,
    "up": ServerState(),
    "standby": ServerState(is_read_only=True),
    "promoted": ServerState(is_promoted_standby=True),
    "galera": ServerState(galera_database="1/sip"),
    "other": ServerState(galera_database="2/sip"),
}


@pytest.mark.parametrize(
    ("policy", "servers", "writable", "missing"),
    [
        ("failover", "up up", [0, 1], []),
        ("failover", "standby up", [1], []),
        ("failover", "down up", [1], [0]),
        ("failover", "down standby", [], [0]),
        ("failover", "down promoted", [1], []),
        ("parallel", "down promoted", [1], [0]),
        ("failover", "galera galera other", [0, 2], []),
        ("round-robin", "down galera galera", [1], []),
        ("parallel", "galera down galera", [0], []),
    ],
)
def test_targets(policy, servers, writable, missing):
    states = {f"mysql://db{number}/sip": STATES[name] for number, name in enumerate(servers.split())}
    targets = choose_write_targets(states, policy)
    assert [[*map([*states].index, urls)] for urls in targets] == [writable, missing]


def test_database_of_another_kind_is_no_replica():
    states = {"sqlite:///a.db": None, "mariadb://a/sip": None, "mysql://b/sip": STATES["galera"]}
    assert choose_write_targets(states, "failover").missing == ["sqlite:///a.db"]
