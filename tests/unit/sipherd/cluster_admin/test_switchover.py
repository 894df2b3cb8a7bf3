"""When a switchover or maintenance is refused, and when it counts as done."""

from __future__ import annotations

from pathlib import Path

import pytest

from proxy.errors import SipherdError
from sipherd.cluster_admin import switchover
from sipherd.cluster_admin.switchover import ServiceMover


class Server:
    """Node 1 of a pair. After a handover, the lease moves at once, and the address at the third look."""

    def __init__(self):
        self.holder = self.address_holder = 1
        self.calls_on_relay = 0
        self.nodes = (1, 2)
        self.problems, self.commands, self.looks_until_move, self.has_keepalived = [], [], 0, True

    def call(self, _directory, method, *params):
        if method == "rtpengine_show":
            return [{"Nodes": [{"url": f"udp:{host}:2223"} for host in ("127.0.0.1", "192.0.2.1", "192.0.2.2")]}]
        if method == "rtpengine_calls":
            return [{"url": "udp:192.0.2.1:2223", "calls": self.calls_on_relay}]
        if method != "cluster_status":
            self.commands.append((method, *params))
        if method == "cluster_hand_over" and self.has_keepalived:
            self.holder, self.looks_until_move = params[1] if params[1:] else 3 - self.holder, 3
        self.looks_until_move -= 1
        self.address_holder = self.address_holder if self.looks_until_move else self.holder
        failover = {
            "ready": not self.problems,
            "problems": [text for _, _, text in self.problems],
            "problem_details": [{"kind": kind, "node": node, "text": text} for kind, node, text in self.problems],
            "maintenance": False,
            "leases": [{"tag": "vip", "holder": self.holder, "reason": ""}],
            "members": [{"node_id": node, "has_virtual_ip": node == self.address_holder} for node in self.nodes],
        }
        return {"Failover": failover, "Clusters": [{"node_id": 1}]}


@pytest.fixture
def server(monkeypatch):
    server = Server()
    monkeypatch.setattr(switchover, "call_server", server.call)
    monkeypatch.setattr(switchover, "wait_for", lambda condition, _: any(condition() for _ in range(9)))
    monkeypatch.setattr(switchover, "is_assigned_address", lambda host: host != "192.0.2.2")
    return server


@pytest.mark.parametrize("problems", [[], [("impaired", 1, "no media relay")], [("witness", 2, "it is silent")]])
def test_switchover_waits_for_the_address_and_may_leave_a_faulty_node(server, problems):
    server.problems = problems
    assert ServiceMover(Path()).switch_over().text == "Node 2 serves now, in place of node 1."
    assert server.address_holder == 2


@pytest.mark.parametrize(
    "problem", [("unreachable", 2, "it is down"), ("maintenance", 2, "it is on"), ("difference", 2, "the policy")]
)
@pytest.mark.parametrize("action", [ServiceMover.switch_over, ServiceMover.begin_maintenance])
def test_refusal_gives_the_reason_and_changes_nothing(server, problem, action):
    server.problems = [problem]
    with pytest.raises(SipherdError, match=problem[2]):
        action(ServiceMover(Path()))
    assert not server.commands


def test_maintenance_does_not_begin_if_the_address_stays(server):
    server.has_keepalived = False
    with pytest.raises(SipherdError, match="node 1 still serves"):
        ServiceMover(Path()).begin_maintenance()
    assert server.commands == [("cluster_hand_over",)]


@pytest.mark.parametrize(("calls", "text"), [(0, "is empty"), (2, "2 calls are still on")])
def test_maintenance_empties_the_relay_that_the_peer_uses_too(server, calls, text):
    server.calls_on_relay, relay = calls, "udp:192.0.2.1:2223"
    assert text in str(ServiceMover(Path()).begin_maintenance())
    ServiceMover(Path()).end_maintenance()
    assert server.commands[1:] == [
        ("cluster_maintenance", 1),
        ("rtpengine_move", relay),
        ("cluster_maintenance", 0),
        ("rtpengine_enable", relay, "1"),
    ]


def test_switchover_to_a_node_can_be_repeated(server):
    assert [ServiceMover(Path()).switch_over(2).has_changed for _ in range(2)] == [True, False]
    assert server.commands == [("cluster_hand_over", "vip", 2)]
    with pytest.raises(SipherdError, match="there is no node 3"):
        ServiceMover(Path()).switch_over(3)


def test_switchover_among_three_nodes_names_the_successor_and_ignores_the_third(server):
    server.nodes = (1, 2, 3)
    server.problems = [("maintenance", 2, "it is on")]
    with pytest.raises(SipherdError, match=r"^node 2 is not ready to replace node 1: it is on"):
        ServiceMover(Path()).switch_over(2)
    assert ServiceMover(Path()).switch_over(3).text == "Node 3 serves now, in place of node 1."
    assert server.commands == [("cluster_hand_over", "vip", 3)]


def test_only_the_named_kind_of_problem_is_ignored(server):
    server.problems = [("service", 2, "a unit is disabled"), ("difference", 2, "the policy differs")]
    with pytest.raises(SipherdError, match=r"add --ignore difference$"):
        ServiceMover(Path(), ["service"]).switch_over()
    assert ServiceMover(Path(), ["service", "difference"]).switch_over().has_changed


def test_end_of_maintenance_succeeds_without_the_peer_but_not_without_service(server):
    server.problems = [("unreachable", 2, "node 2 is down")]
    assert ServiceMover(Path()).end_maintenance()[1:] == (
        "Node 1 serves.",
        ("not ready for a failover: node 2 is down",),
    )
    server.holder = 0
    with pytest.raises(SipherdError, match="maintenance is off, but no node serves"):
        ServiceMover(Path()).end_maintenance()


@pytest.mark.parametrize(
    ("before", "action", "after"),
    [
        ({"a": 1, "b": 1}, lambda mover: mover.switch_over(tag="b"), {"a": 1, "b": 2}),
        ({"a": 1, "b": 2}, lambda mover: mover.switch_over(2, "b"), {"a": 1, "b": 2}),
        ({"a": 1, "b": 2}, lambda mover: mover.switch_over(1), {"a": 1, "b": 1}),
        ({"a": 1, "b": 1}, lambda mover: mover.switch_over(), {"a": 2, "b": 2}),
        ({"a": 2, "b": 1}, lambda mover: mover.begin_maintenance(), {"a": 2, "b": 2}),
    ],
)
def test_two_virtual_ips_move_separately(server, monkeypatch, before, action, after):
    holders = dict(before)

    def call(directory, method, *params):
        if method == "cluster_hand_over":
            holders[params[0]] = 3 - holders[params[0]]
        result = server.call(directory, method, *params)
        if method == "cluster_status":
            failover = result["Failover"]
            failover["leases"] = [{"tag": tag, "address": tag, "holder": node} for tag, node in holders.items()]
            for member in failover["members"]:
                member["has_virtual_ip"] = member["node_id"] in holders.values()
        return result

    monkeypatch.setattr(switchover, "call_server", call)
    monkeypatch.setattr(switchover, "is_assigned_address", lambda address: holders.get(address) == 1)
    assert (action(ServiceMover(Path())).has_changed, holders) == (before != after, after)
