"""Replication between two real servers, including crashes and control commands."""

from __future__ import annotations

import json
import os
import re
import signal
import sqlite3
import time
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest
import zmq

from loadtests.machine.processes import signal_tree
from loadtests.phones.credentials import Credentials
from loadtests.phones.phone import Phone
from proxy.cluster.peer_status import UP_TO_DATE_TEXT
from proxy.features.auth.throttle import PER_USER_AND_HOST
from tests.process.cluster_harness import (
    Pair,
    are_equal,
    clusterer,
    has_binding,
    peer_of,
    phones,
    register,
    start_both,
    statistic,
    status,
)
from tests.support.servers.process_harness import Server, is_alive, wait_for
from tests.support.servers.subscribers import add_user
from workers.clusterer.keys import generate_key_pair
from workers.control.health import HealthStatus, check_health
from workers.storage.setup import create_tables

pytestmark = pytest.mark.compiled


def test_registrations_replicate_in_both_directions(two):
    one, other = two
    register(one, "alice")
    register(other, "bob")
    wait_for(lambda: has_binding(other, "alice") and has_binding(one, "bob"))
    register(one, "bob", 2)
    wait_for(lambda: are_equal(one, other))
    wait_for(lambda: statistic(other, "records_applied") == 2)
    assert one.ctl("get_statistics", ["clusterer:"]) == {
        "clusterer:clusterer_nodes": 1,
        "clusterer:clusterer_nodes_up": 1,
        "clusterer:clusterer_nodes_down": 0,
    }
    assert one.stop() == 0
    assert "node down" in wait_for(lambda: other.log if "node down" in other.log else "")


def test_killed_clusterer_loses_no_registration(two):
    one, other = two
    for number in range(40):
        register(one, f"u{number}")
        if number in (10, 20, 30):
            os.kill(clusterer(other if number == 20 else one), signal.SIGKILL)
    wait_for(lambda: len(phones(other)) == 40 and are_equal(one, other))
    wait_for(lambda: status(one)["records"] == 40)


def saved_state(server: Server) -> str:
    return (server.runtime_dir / "cluster.json").read_text()


def test_node_with_wrong_key_cannot_replicate(pair, tmp_path):
    pairs = [zmq.curve_keypair() for _ in range(3)]
    for number, (_, secret) in enumerate(pairs, 1):
        (tmp_path / f"{number}.key").write_bytes(secret)
        (tmp_path / f"{number}.key").chmod(0o600)

    def keys(own: int, peer: int) -> str:
        public = pairs[peer - 1][0].decode()
        file = tmp_path / f"{own}.key"
        return f'key_file = "{file}"\npeer_keys = {{ {2 if own != 2 else 1} = "{public}" }}'

    intruder = pair.node(1, pair.url(2), keys(3, 2)).start()
    two = pair.node(2, pair.url(1), keys(2, 1)).start()
    wait_for(lambda: statistic(two, "connections_refused") > 0)
    assert "cluster connection rejected source=127.0.0.1" in wait_for(
        lambda: two.log if "cluster connection rejected" in two.log else ""
    )
    wait_for(lambda: "this node is refused by=2" in intruder.log)
    wait_for(lambda: "node 1 has another key" in str(two.ctl("cluster_status")["Failover"]["problems"]))
    wait_for(lambda: "rejects this node's key" in status(intruder)["nodes"]["node 2"])
    register(intruder, "mallory")
    assert peer_of(intruder)["link_state"] == "Down"
    assert intruder.stop() == 0
    one = pair.node(1, pair.url(2), keys(1, 2)).start()
    register(one, "alice")
    wait_for(lambda: has_binding(two, "alice"))
    assert not has_binding(two, "mallory")


def test_nodes_report_whether_a_failover_would_succeed(pair, tmp_path):
    def start(number, key):
        peers = f'1 = "tcp://localhost:{pair.port}", {pair.url(2)}'
        return pair.node(number, peers, f'shared_key = true\nkey_file = "{tmp_path / key}"').start()

    def failover():
        return one.ctl("cluster_status")["Failover"]

    for key in ("right", "wrong"):
        generate_key_pair(tmp_path / key)
    one, two = start(1, "right"), start(2, "wrong")
    wait_for(lambda: "node 2 seems to connect with a wrong key" in str(failover()["problems"]))
    assert "no reachable node is active" in str(failover()["problems"])
    assert two.stop() == 0
    start(2, "right").ctl("clusterer_shtag_set_active", "vip")
    wait_for(lambda: failover()["ready"])
    assert [member["role"] for member in failover()["members"]] == ["standby", "active"]


# -- commands -------------------------------------------------------------------------------------


def test_clusterer_control_commands(two):
    one, other = two
    nodes = [{"node_id": 1, "Neighbours": [2]}, {"node_id": 2, "Neighbours": [1]}]
    wait_for(lambda: one.ctl("clusterer_list_topology")["Clusters"][0]["Nodes"] == nodes)
    assert [capability["name"] for capability in capabilities(one)] == [
        "usrloc-contact-repl",
        "destination-status-repl",
        "push-call-repl",
        "ratelimit-pipe-repl",
    ]
    assert one.ctl("clusterer_shtag_set_active", "vip/1") == "OK"
    assert one.ctl("clusterer_list_shtags") == [{"Tag": "vip", "Cluster": 1, "State": "active"}]
    assert other.ctl("clusterer_shtag_set_active", "vip") == "OK"
    wait_for(lambda: one.ctl("clusterer_list_shtags")[0]["State"] == "backup")
    assert one.ctl("ul_cluster_sync") == "OK"

    assert one.ctl("clusterer_set_cap_status", 1, "usrloc-contact-repl", 0) == "OK"
    assert capabilities(one)[0]["enabled"] == "no"
    register(one, "alice")
    register(other, "bob")
    assert one.ctl("clusterer_set_cap_status", 1, "usrloc-contact-repl", 1) == "OK"
    wait_for(lambda: has_binding(other, "alice") and has_binding(one, "bob"))

    assert one.ctl("clusterer_set_status", 1, 0) == "OK"
    register(one, "carol")
    wait_for(lambda: peer_of(other)["state"] == "disabled")
    assert one.ctl("clusterer_set_status", 1, 1) == "OK"
    wait_for(lambda: has_binding(other, "carol"))


def test_disabled_states_survive_clusterer_crash(two):
    one, other = two
    assert one.ctl("clusterer_set_cap_status", 1, "ratelimit-pipe-repl", 0) == "OK"
    assert one.ctl("clusterer_set_cap_status", 1, "usrloc-contact-repl", 0) == "OK"
    assert one.ctl("clusterer_set_cap_status", 1, "usrloc-contact-repl", 1) == "OK"
    assert one.ctl("clusterer_set_status", 1, 0) == "OK"
    assert other.ctl("clusterer_remove_node", 1, 1) == "OK"
    replace_clusterer(one)
    assert not status(one)["enabled"]
    assert [capability["name"] for capability in capabilities(one) if capability["enabled"] == "no"] == [
        "ratelimit-pipe-repl"
    ]
    replace_clusterer(other)
    assert other.ctl("clusterer_list")["Clusters"][0]["Nodes"] == []
    other.signal(signal.SIGHUP)
    wait_for(lambda: other.ctl("clusterer_list")["Clusters"][0]["Nodes"])
    one.stop()
    one.start()  # a restarted server uses its configuration
    assert wait_for(lambda: status(one)["synced"])
    assert all(capability["enabled"] == "yes" for capability in capabilities(one))


def replace_clusterer(server: Server) -> None:
    before = server.children()["clusterer"]
    epoch = server.ctl("cluster_status")["Epoch"]
    os.kill(before, signal.SIGKILL)
    wait_for(lambda: server.ctl("cluster_status")["Epoch"] > epoch)


def test_full_disk_does_not_stop_clusterer(two):
    one, other = two
    temporary_file = one.runtime_dir / "cluster.new"
    temporary_file.mkdir()  # makes writing the file fail
    before = saved_state(one)
    replace_clusterer(one)
    register(one, "alice")
    wait_for(lambda: has_binding(other, "alice") and are_equal(one, other))
    assert one.log.count("cannot write cluster state file") == 1
    assert saved_state(one) == before
    temporary_file.rmdir()
    wait_for(lambda: saved_state(one) != before)
    assert f'"epoch":{one.ctl("cluster_status")["Epoch"]}' in saved_state(one)
    assert one.ctl("get_statistics", ["sipherd:restarts"]) == {"sipherd:restarts": 1}


def capabilities(server: Server) -> list[dict[str, Any]]:
    entries: list[dict[str, Any]] = server.ctl("clusterer_list_cap")["Clusters"][0]["Capabilities"]
    return entries


def test_removed_node_is_ignored_until_reload(two):
    one, other = two
    assert one.ctl("clusterer_remove_node", 1, 2) == "OK"
    assert one.ctl("clusterer_list")["Clusters"][0]["Nodes"] == []
    wait_for(lambda: statistic(one, "impostors") > 0)  # the removed node is now unknown
    register(one, "alice")
    assert not has_binding(other, "alice")
    one.signal(signal.SIGHUP)  # the configuration still lists it
    wait_for(lambda: has_binding(other, "alice"))
    one.config_path.write_text(one.config_path.read_text().replace(peer_url(one, 2), ""))
    one.signal(signal.SIGHUP)
    wait_for(lambda: "[cluster] needs peers" in one.log)
    wait_for(lambda: '"Up"' in json.dumps(one.ctl("clusterer_list")))
    assert one.ctl("get_statistics", ["sipherd:restarts"]) == {"sipherd:restarts": 0}


def peer_url(server: Server, number: int) -> str:
    (url,) = re.findall(rf'{number} = "tcp:[^"]*"', server.config_path.read_text())
    return str(url)


@pytest.mark.parametrize(
    ("method", "values", "error"),
    [
        ("clusterer_shtag_set_active", ["none/1"], "Sharing tag not found"),
        ("clusterer_shtag_set_active", ["vip/7"], "Sharing tag not found"),
        ("clusterer_set_status", [7, 0], "Cluster not found"),
        ("clusterer_set_status", [1, 0, 9], "Node not found"),
        ("clusterer_set_status", [1, 2], "status must be 0 or 1"),
        ("clusterer_set_cap_status", [1, "x", 0], "Capability not found"),
        ("clusterer_remove_node", [1, 1], "cannot remove itself"),
        ("cluster_status", [7], "Cluster not found"),
        ("clusterer_reload", [], "use `sipherd reload`"),
        ("dlg_cluster_sync", [], "No cluster of this node replicates this data"),
        ("ul_cluster_sync", [], "No other node can be reached"),
    ],
)
def test_invalid_cluster_commands_return_errors(lone_node, method, values, error):
    assert error in error_text(lone_node, method, *values)


@pytest.fixture(scope="module")
def lone_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    """A node whose only peer is not running."""
    directory = tmp_path_factory.mktemp("lonely")
    pair = Pair(lambda settings, worker: Server(directory, settings, worker))
    server = pair.node(1, pair.url(2)).start()
    yield server
    server.cleanup()


def error_text(server: Server, method: str, *values: Any) -> str:
    with pytest.raises(AssertionError) as caught:
        server.ctl(method, *values)
    return str(caught.value)


def test_standalone_node_reports_no_cluster(make_server):
    server = make_server().start()
    assert "is not in a cluster" in error_text(server, "cluster_status")
    assert "clusterer" not in server.children()


def test_nodes_are_loaded_from_clusterer_table(pair, make_server, tmp_path):
    database = tmp_path / "nodes.db"
    rows = [
        (1, 1, 1, f"bin:127.0.0.1:{pair.port}", 1, "seed"),
        (2, 1, 2, f"bin:127.0.0.2:{pair.port}", 1, None),
        (3, 1, 3, "nonsense", 1, None),
        (4, 2, 9, "bin:127.0.0.9:1", 1, None),
    ]
    with sqlite3.connect(database) as connection:
        connection.execute(
            "CREATE TABLE clusterer (id INTEGER PRIMARY KEY, cluster_id INT, node_id INT, url TEXT,"
            " state INT, no_ping_retries INT DEFAULT 3, priority INT DEFAULT 50, sip_addr TEXT,"
            " flags TEXT, description TEXT)"
        )
        connection.executemany(
            "INSERT INTO clusterer (id, cluster_id, node_id, url, state, flags) VALUES (?, ?, ?, ?, ?, ?)", rows
        )
    connection.close()
    more = f'insecure = true\nfrom_database = true\n[storage]\nurls = ["sqlite:///{database}"]'
    one, other = pair.node(1, "", more), pair.node(2, "", more)
    for server in (one, other):
        server.config_path.write_text(server.config_path.read_text().replace("peers = {  }\n", ""))
    start_both(one, other)
    register(one, "alice")
    wait_for(lambda: has_binding(other, "alice"))
    assert "invalid node row" in one.log

    def neighbours() -> list[tuple[int, int, str]]:
        nodes = one.ctl("clusterer_list")["Clusters"][0]["Nodes"]
        return [(node["node_id"], node["db_id"], node["link_state"]) for node in nodes]

    wait_for(lambda: neighbours() == [(2, 2, "Up")])

    with sqlite3.connect(database) as connection:
        connection.execute("UPDATE clusterer SET state = 0 WHERE node_id = 2")
    connection.close()
    assert other.ctl("clusterer_reload") == "OK"
    wait_for(lambda: not status(other)["enabled"])
    assert one.ctl("clusterer_reload") == "OK"
    assert peer_of(one)["state"] == "disabled"
    one.stop()
    database.rename(tmp_path / "away.db")
    one.start()  # uses the node list last read from the database
    wait_for(lambda: one.ctl("clusterer_list")["Clusters"])
    assert peer_of(one)["state"] == "disabled"


def test_two_clusters_share_one_bus(pair):
    """Nodes 1 and 2 share registrations; all three share rate limits."""

    def second_cluster(*peers: int) -> str:
        urls = ", ".join(pair.url(number) for number in peers)
        return f'insecure = true\n[[cluster.further]]\nid = 9\nseed = true\ncontents = ["limits"]\npeers = {{ {urls} }}'

    one = pair.node(1, pair.url(2), second_cluster(2, 3)).start()
    two = pair.node(2, pair.url(1), second_cluster(1, 3)).start()
    limits_only = 'insecure = true\nid = 9\ncontents = ["limits"]'
    three = pair.node(3, f"{pair.url(1)}, {pair.url(2)}", limits_only).start()
    wait_for(lambda: all_synced(one, 2) and all_synced(two, 2) and all_synced(three, 1))
    register(one, "alice")
    wait_for(lambda: has_binding(two, "alice"))
    assert not has_binding(three, "alice")
    lists = {cluster["cluster_id"]: cluster["Capabilities"] for cluster in list_clusters(one)}
    assert [entry["name"] for entry in lists[9]] == ["ratelimit-pipe-repl"]
    assert "usrloc-contact-repl" in [entry["name"] for entry in lists[1]]
    assert statistic(three, "records_applied") == 0


def all_synced(server: Server, clusters: int) -> bool:
    statuses = server.ctl("cluster_status")["Clusters"]
    states = {state for cluster in statuses for state in cluster["nodes"].values()}
    return len(statuses) == clusters and all(cluster["synced"] for cluster in statuses) and states == {UP_TO_DATE_TEXT}


def list_clusters(server: Server) -> list[dict[str, Any]]:
    clusters: list[dict[str, Any]] = server.ctl("clusterer_list_cap")["Clusters"]
    return clusters


def test_nodes_with_different_secrets_reject_each_other(make_server):
    pair = Pair(make_server)
    one = pair.node(1, pair.url(2)).start()
    pair.secret = "fedcba9876543210"
    other = pair.node(2, pair.url(1)).start()
    error = "its [node] secret differs from ours"
    for server in (one, other):
        wait_for(lambda server=server: error in status(server)["why"])
        assert not status(server)["synced"]
        wait_for(lambda server=server: "node rejected" in server.log)
        wait_for(lambda server=server: statistic(server, "hellos_refused") > 0)
        assert pair.secret not in server.log


# -- Removed registrations stay removed on both servers, despite crashes and restarts -------------


def gauges(server: Server) -> tuple[int, int]:
    """Return the numbers of registered users and of contacts."""
    names = ["usrloc:registered_users", "usrloc:location-contacts"]
    statistics = server.ctl("get_statistics", names)
    return int(statistics[names[0]]), int(statistics[names[1]])


def test_unregistration_at_any_node_is_replicated(two):
    one, other = two
    for number in range(20):
        register(one, f"u{number}")
    wait_for(lambda: gauges(other) == (20, 20))
    for number in range(10):
        register(other, f"u{number}", cseq=2, expires=0)
    assert other.ctl("ul_rm", "location", "u10@example.com") == "OK"
    wait_for(lambda: gauges(one) == gauges(other) == (9, 9))
    wait_for(lambda: are_equal(one, other))
    assert len(one.ctl("ul_dump")["Domains"][0]["AORs"]) == 9
    wait_for(lambda: status(one)["tombstones"] == status(other)["tombstones"] == 11)


def test_frozen_node_does_not_restore_removed_bindings(two):
    """Its clusterer holds unsent registrations that the other node has since removed."""
    one, other = two
    register(one, "alice")
    wait_for(lambda: has_binding(other, "alice"))
    os.kill(clusterer(other), signal.SIGSTOP)
    try:
        register(other, "alice", cseq=2)  # recorded, but not replicated yet
        register(other, "bob")
        time.sleep(0.005)  # changes on two nodes within one millisecond have no order
        register(one, "alice", cseq=3, expires=0)
        register(one, "bob", cseq=2, expires=0)
    finally:
        os.kill(clusterer(other), signal.SIGCONT)
    # The nodes may briefly be equal before that clusterer has processed its backlog.
    wait_for(lambda: gauges(one) == gauges(other) == (0, 0))
    wait_for(lambda: are_equal(one, other))


def test_restart_with_old_table_does_not_restore_removed_binding(two):
    one, other = two
    for user in ("alice", "bob"):
        register(other, user)
        wait_for(lambda user=user: has_binding(one, user))
    members = signal_tree(other.pid, signal.SIGKILL)
    other.process.wait()  # type: ignore[union-attr]
    wait_for(lambda: not any(map(is_alive, members)))
    register(one, "alice", cseq=2, expires=0)
    register(one, "carol")
    other.start()
    wait_for(lambda: has_binding(other, "carol"))
    wait_for(lambda: are_equal(one, other))
    assert has_binding(other, "bob")
    assert not has_binding(one, "alice")
    assert not has_binding(other, "alice")


def test_no_registration_is_lost_while_clusterers_are_killed(two):
    one, other = two
    for number in range(60):
        register(one if number % 2 else other, f"u{number}")
        if number % 20 == 10:
            os.kill(clusterer(one), signal.SIGKILL)
        if number % 20 == 15:
            os.kill(clusterer(other), signal.SIGKILL)
    wait_for(lambda: gauges(one) == gauges(other) == (60, 60))
    wait_for(lambda: are_equal(one, other))


# -- Subscribers and domains in one node's database are replicated to the other -------------------


PROVISIONED_SETTINGS = """insecure = true
provisioned = true
[storage]
urls = ["sqlite:///rows.db"]
[auth]
enabled = true
"""


def url(server: Server) -> str:
    return f"sqlite:///{server.directory}/rows.db"


def sql(server: Server, statement: str) -> list[tuple[object, ...]]:
    with closing(sqlite3.connect(server.directory / "rows.db", timeout=20)) as database, database:
        return database.execute(statement).fetchall()


def domains(server: Server) -> list[str]:
    return [domain["name"] for domain in server.ctl("domain_dump")["Domains"]]


def test_provisioned_rows_replicate_and_take_effect(make_server):
    pair = Pair(make_server)
    one = pair.node(1, pair.url(2), PROVISIONED_SETTINGS)
    other = pair.node(2, pair.url(1), PROVISIONED_SETTINGS)
    for node in (one, other):
        create_tables(url(node))
    start_both(one, other)

    add_user(url(one), "alice", "example.com", "example.com", "secret")
    sql(one, "INSERT INTO domain (domain) VALUES ('example.net')")
    users = "SELECT username, ha1 FROM subscriber"
    wait_for(lambda: sql(other, users) == sql(one, users) and "example.net" in domains(other), 60)
    assert "example.net" in domains(one), "the node that wrote the row needs no domain_reload either"

    other.stop()
    sql(one, "DELETE FROM domain")
    sql(other, "UPDATE subscriber SET ha1 = 'changed'")
    other.start()
    wait_for(lambda: sql(one, users) == [("alice", "changed")], 60)
    wait_for(lambda: not sql(other, "SELECT * FROM domain") and not domains(other), 60)


def test_new_node_rejects_no_password_before_it_has_seen_its_peer(make_server):
    def register_as(name: str) -> int:
        with Phone(name, ("127.0.0.1", new.port)) as phone:
            return phone.send_request_with_digest_auth("REGISTER", "", Credentials(name, "secret")).status

    pair = Pair(make_server)
    one, new = (pair.node(number, pair.url(3 - number), PROVISIONED_SETTINGS) for number in (1, 2))
    for node in (one, new):
        create_tables(url(node))
    add_user(url(one), "alice", "example.com", "example.com", "secret")
    new.start()
    assert [register_as("alice") for _ in range(PER_USER_AND_HOST.burst)] == [503] * PER_USER_AND_HOST.burst
    one.start()
    wait_for(lambda: sql(new, "SELECT * FROM subscriber"), 60)
    wait_for(lambda: register_as("carol") == 401)
    wait_for(lambda: register_as("alice") == 200)


def test_new_node_is_not_ready_before_it_has_the_users(make_server):
    pair = Pair(make_server)
    one, new = (pair.node(number, pair.url(3 - number), PROVISIONED_SETTINGS) for number in (1, 2))
    for node in (one, new):
        create_tables(url(node))
    add_user(url(one), "alice", "example.com", "example.com", "secret")
    one.start().ctl("clusterer_shtag_set_active", "vip")
    storage = one.children()["storage"]
    os.kill(storage, signal.SIGSTOP)
    try:
        new.start()
        wait_for(lambda: "on node 2, the provisioned rows have not been compared" in str(new.ctl("cluster_status")))
        assert check_health(new.runtime_dir).status == HealthStatus.NOT_SYNCED
    finally:
        os.kill(storage, signal.SIGCONT)
    wait_for(lambda: new.ctl("cluster_status")["Failover"]["ready"], 60)
    assert sql(new, "SELECT username FROM subscriber") == [("alice",)]
