"""`sipherd cluster apply`: the order of its steps, its refusals, `--undo`, and failures at every step."""

from __future__ import annotations

import re
from contextlib import closing
from itertools import count
from pathlib import Path

import pytest

from proxy.errors import SipherdError
from sipherd.cluster_admin import agent, apply, node_files
from sipherd.cluster_admin.history import list_versions, store_first_version
from sipherd.cluster_admin.messages import Request
from tests.support.sizes import sized
from tests.support.workers.apply_cluster import SimulatedCluster

LAYOUTS = [(2, 2), (1, 2), (2, 3)][: sized(1, full=3)]
each_layout = pytest.mark.parametrize(("holder", "size"), LAYOUTS)
each_change = pytest.mark.parametrize("needs_restart", [False, True], ids=["reload", "restart"])


def change(node, value, slot="FIRST"):
    """Edit the policy, and return the node's files."""
    text = (node.directory / "routing.py").read_text()
    node.edit("routing.py", text[text.index(slot) :].partition("\n")[0], f"{slot} = {value}")
    return node.read_files()


def make_edit(cluster, needs_restart):
    node = cluster.nodes[1]
    node.write("tls.crt", "certificate")
    if needs_restart:
        node.edit("sipherd.toml", "capacity = 1000", "capacity = 2000")
    return change(node, 1)


def copy_edit_back(node, message):
    """Follow the advice of a command that has set an edit aside."""
    for copy in Path(re.search(r"(\S+) has a copy of", message)[1]).iterdir():
        node.write(copy.name, copy.read_text())


def at_step(position, action):
    steps = count()
    return lambda: next(steps) == position and action()


def interrupt(*_):
    raise KeyboardInterrupt


@pytest.mark.parametrize(("holder", "size"), [(1, 2), (2, 2), (2, 3)])
def test_all_nodes_check_first_and_the_active_one_reloads_last(tmp_path, holder, size):
    cluster = SimulatedCluster(tmp_path, holder, size)
    new = make_edit(cluster, False)
    cluster.apply()
    names = [name for name, _ in cluster.steps]
    assert names[: names.index("install")].count("check") == size
    assert [number for name, number in cluster.steps if name == "reload"][-1] == holder
    assert cluster.runs(new)


@pytest.mark.slow
@each_layout
@each_change
@pytest.mark.parametrize("undo", [False, True])
def test_second_run_finishes_one_that_was_interrupted_at_any_step(tmp_path, holder, size, needs_restart, undo):
    for position in count(0, sized(5, full=2)):
        cluster = SimulatedCluster(tmp_path / str(position), holder, size)
        old = change(cluster.nodes[1], 7)
        cluster.apply()
        new = make_edit(cluster, needs_restart)
        if undo:
            cluster.apply(restart=True)
        cluster.on_step = at_step(position, interrupt)
        try:
            cluster.apply(restart=True, undo=undo)
            break
        except KeyboardInterrupt:
            cluster.apply(restart=True, undo=undo)
        assert cluster.runs(old if undo else new)
    assert position > 10 * size


@pytest.mark.slow
@each_layout
@each_change
def test_failure_at_any_step_restores_all_nodes_and_keeps_the_edit(tmp_path, holder, size, needs_restart):
    for position in count():
        cluster = SimulatedCluster(tmp_path / str(position), holder, size)
        old, new = cluster.nodes[1].read_files(), make_edit(cluster, needs_restart)
        cluster.on_step = at_step(position, lambda: True)
        try:
            cluster.apply(restart=True)
            break
        except SipherdError as error:
            message = str(error)
        if "set aside" in message:
            assert needs_restart
            copy_edit_back(cluster.nodes[1], message)
        else:
            assert "Nothing has changed" in message or "All nodes have their files as they were" in message
        assert cluster.report.fields["version"] is None
        assert not any(node["files"] for node in cluster.report.fields["nodes"])
        assert all(node.running == old for node in cluster.nodes.values())
        assert (cluster.nodes[1].read_files(), cluster.nodes[2].read_files()) == (new, old)
        cluster.apply(restart=True)
        assert cluster.runs(new)
    assert cluster.runs(new)
    assert position > 10 * size


@each_layout
@pytest.mark.parametrize("failing", [1, 2])
def test_node_that_cannot_start_with_the_edit_runs_the_previous_version(tmp_path, holder, size, failing):
    cluster = SimulatedCluster(tmp_path, holder, size)
    old, new = cluster.nodes[1].read_files(), make_edit(cluster, True)
    cluster.nodes[failing].can_start = lambda: cluster.nodes[failing].read_files() == old
    with pytest.raises(SipherdError, match=r"(?s)the port is in use.*copy the edit back") as raised:
        cluster.apply(restart=True)
    assert all(node.is_running and node.running == node.read_files() == old for node in cluster.nodes.values())
    copy_edit_back(cluster.nodes[1], str(raised.value))
    cluster.nodes[failing].can_start = lambda: True
    cluster.apply(restart=True)
    assert cluster.runs(new)


@pytest.mark.parametrize("holder", [1, 2])
@pytest.mark.parametrize("failing", [1, 2])
def test_node_that_does_not_start_again_is_named_with_advice_that_works(tmp_path, holder, failing):
    cluster = SimulatedCluster(tmp_path, holder)
    new, node, peer = make_edit(cluster, True), cluster.nodes[failing], cluster.nodes[3 - failing]
    node.can_start = lambda: False
    with pytest.raises(SipherdError, match=f"node {failing} is probably stopped.*systemctl start sipherd") as raised:
        cluster.apply(restart=True)
    assert peer.is_active()
    assert (f"node {peer.number} still runs the new settings" in str(raised.value)) == (holder == failing)
    node.can_start = lambda: True
    node.restart()
    cluster.apply(restart=True)
    assert cluster.runs(new)


def test_run_without_a_change_leaves_the_workers_alone(cluster):
    change(cluster.nodes[1], 1)
    assert cluster.apply()["changed"]
    cluster.steps.clear()
    assert not cluster.apply(at=2)["changed"]
    assert {name for name, _ in cluster.steps} == {"lock", "describe"}


@pytest.mark.parametrize(
    ("name", "old", "new", "options", "message"),
    [
        ("sipherd.toml", "1000", "2000", {}, "needs a restart for capacity"),
        ("cluster.key", "old", "new", {}, "different keys"),
        ("routing.py", "FIRST", "THIRD", {"undo": True}, "an edit that is in no version"),
        ("routing.py", "FIRST", "FIRST", {"to_version": 9}, "no version 9"),
    ],
)
def test_refusal_changes_nothing(cluster, name, old, new, options, message):
    cluster.nodes[1].write("cluster.key", "old")
    cluster.apply()
    cluster.nodes[1].edit(name, old, new)
    cluster.steps.clear()
    with pytest.raises(SipherdError, match=message):
        cluster.apply(**options)
    cluster.apply(restart=True, dry_run=True, force=True)
    assert {name for name, _ in cluster.steps} <= {"lock", "describe", "fetch", "check"}


def test_peers_edit_is_shown_and_can_be_merged(cluster):
    change(cluster.nodes[1], 1), change(cluster.nodes[2], 2, "SECOND")
    with pytest.raises(SipherdError, match=r"(?s)node 2 has an edit since version 1.*\+SECOND = 2.*--merge.*--force"):
        cluster.apply(show_policy=True)
    cluster.apply(merge=True)
    assert cluster.runs(change(cluster.nodes[1], 2, "SECOND"))
    assert "FIRST = 1" in cluster.nodes[2].running["routing.py"][0]


def test_edits_of_one_line_cannot_be_merged_and_force_keeps_a_copy(cluster, tmp_path):
    ours, theirs = change(cluster.nodes[1], 1), change(cluster.nodes[2], 2)
    with pytest.raises(SipherdError, match="cannot combine"):
        cluster.apply(merge=True)
    assert "has a copy" in str(cluster.apply(force=True)["warnings"])
    assert cluster.runs(ours)
    assert [x.read_text() for x in tmp_path.glob("2/var-versions/replaced/*/*")] == [theirs["routing.py"][0]]


def test_edit_during_a_run_is_not_overwritten(cluster):
    change(cluster.nodes[1], 1)
    cluster.on_step = lambda: cluster.steps[-1:] == [("check", 2)] and not change(cluster.nodes[2], 2)
    with pytest.raises(SipherdError, match=r"^node 2: routing.py changed while [a-z ]+\.\nNothing has changed"):
        cluster.apply()
    assert "FIRST = 2" in cluster.nodes[2].read_files()["routing.py"][0]


def test_second_run_waits_for_the_lock_and_names_its_holder(cluster, monkeypatch):
    monkeypatch.setattr(agent, "LOCK_TIMEOUT_S", 0)
    with closing(agent.NodeAgent(cluster.nodes[2].config)) as other:
        other.run_step(Request(step="lock", operator="anna", origin=2))
        with pytest.raises(SipherdError, match=r"locked by .* anna on node 2"):
            cluster.apply(skip_unreachable=True, force=True)
    cluster.apply()


def test_each_undo_goes_back_one_version_also_after_a_skipped_node(cluster):
    one, two = cluster.nodes.values()
    states = [one.read_files()]
    for value in (1, 2, 3):
        two.is_down = value > 1
        states.append(change(one, value))
        cluster.apply(skip_unreachable=True)
    two.is_down = False
    for options in ({}, {"undo": True}):
        with pytest.raises(SipherdError, match="this node has missed"):
            cluster.apply(at=2, **options)
    for at, state in ((1, states[2]), (2, states[1]), (1, states[0])):
        cluster.apply(at, undo=True)
        assert cluster.runs(state)
    with pytest.raises(SipherdError, match="no single previous version"):
        cluster.apply(undo=True)
    assert [cluster.apply(to_version=4)["changed"] for _ in range(2)] == [True, False]
    assert cluster.runs(states[3])
    assert list_versions(two.config)["versions"][-1]["change"] == "back to version 4"


@pytest.mark.parametrize("is_applied", [True, False])
def test_undo_after_a_deployment_tool_has_copied_to_all_nodes(cluster, is_applied):
    first = change(cluster.nodes[1], 1)
    cluster.apply()
    for node in cluster.nodes.values():
        change(node, 2)
        node.reload()
    assert not is_applied or cluster.apply()["changed"]
    cluster.apply(undo=True)
    assert cluster.runs(first)


def test_node_without_versions_gets_the_files_only_if_its_own_are_known(cluster):
    one, two = cluster.nodes.values()
    two.forget_versions()
    new = change(one, 1)
    cluster.apply()
    assert cluster.runs(new)
    two.forget_versions()
    change(two, 2)
    with pytest.raises(SipherdError, match="no version in common"):
        cluster.apply()


@pytest.mark.parametrize("at", [1, 2])
@pytest.mark.parametrize("mode", [0o644, 0o640])
def test_edits_on_both_nodes_can_be_merged_after_each_has_stored_its_own_first_version(tmp_path, at, mode):
    cluster = SimulatedCluster(tmp_path)
    one, two = cluster.nodes.values()
    (two.directory / "routing.py").chmod(mode)  # `cluster join` of 1.2 did not keep the mode
    two.forget_versions()
    store_first_version(two.config)
    change(one, 1)
    change(two, 2, "SECOND")
    with pytest.raises(SipherdError, match=r"(?s)has an edit since version 1,.*add --merge"):
        cluster.apply(at)
    cluster.apply(at, merge=True)
    assert cluster.runs(one.read_files())
    assert {"FIRST = 1", "SECOND = 2"} <= set(one.read_files()["routing.py"][0].splitlines())


def test_edit_after_a_crash_is_not_taken_for_the_half_written_version(cluster, monkeypatch):
    change(cluster.nodes[1], 1)
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):  # noqa: PT012
        patch.setattr(node_files, "write_entry", interrupt)
        cluster.apply()
    change(cluster.nodes[2], 2, "SECOND")
    with pytest.raises(SipherdError, match="missed a change"):
        cluster.apply(at=2)


@pytest.mark.parametrize("merges_at", [1, 2])
def test_node_that_has_missed_an_undo_does_not_bring_the_change_back(cluster, merges_at):
    old = cluster.nodes[1].read_files()
    for node in cluster.nodes.values():
        change(node, 1)
    cluster.nodes[2].is_down = True
    cluster.apply(skip_unreachable=True), cluster.apply(skip_unreachable=True, undo=True)
    cluster.nodes[2].is_down = False
    with pytest.raises(SipherdError, match="missed a change"):
        cluster.apply(at=2)
    cluster.apply(at=merges_at, merge=True)
    assert cluster.runs(old)


def test_key_that_is_no_longer_shared_stays_on_all_nodes(cluster):
    one, two = cluster.nodes.values()
    one.write("cluster.key", "a" * 40, 0o600)
    cluster.apply()
    one.edit(
        "sipherd.toml",
        "insecure = true",
        f'key_file = "cluster.key"\npeer_keys = {{ 2 = "{"b" * 40}", 3 = "{"c" * 40}" }}',
    )
    cluster.apply()
    assert "cluster.key" in one.read_files().keys() & two.read_files().keys()


@pytest.mark.parametrize("has_other_edit", [False, True])
@pytest.mark.parametrize(("at", "operator", "is_refused"), [(1, "anna", False), (1, "ben", True), (2, "anna", True)])
def test_only_ones_own_version_can_be_taken_back_by_an_edit(
    cluster, monkeypatch, at, operator, is_refused, has_other_edit
):
    monkeypatch.setattr(apply, "find_operator_name", lambda: operator)
    change(cluster.nodes[at], 1)
    cluster.apply(at)
    monkeypatch.setattr(apply, "find_operator_name", lambda: "anna")
    change(cluster.nodes[1], 0)
    new = change(cluster.nodes[1], int(has_other_edit), "SECOND")
    if is_refused:
        with pytest.raises(SipherdError, match=rf"(?s)take back version 2, which {operator}.*-FIRST = 1.*--force"):
            cluster.apply(show_policy=True)
    cluster.apply(force=is_refused)
    assert cluster.runs(new)


def test_failed_merge_does_not_put_a_peers_edit_into_effect(cluster):
    one, two = cluster.nodes.values()
    old = two.running
    edits = [change(one, 1), change(two, 2, "SECOND")]
    one.rejects_reloads = True
    with pytest.raises(SipherdError, match="Node 2 runs the previous version, without its edit of routing"):
        cluster.apply(merge=True)
    assert [one.running, two.running, one.read_files(), two.read_files()] == [old, old, *edits]


def test_number_that_two_nodes_have_used_is_given_up(cluster):
    one, two = cluster.nodes.values()
    for node, other in ((one, two), (two, one)):
        node.is_down, other.is_down = False, True
        node.write(f"{node.number}.txt", "text")
        assert f"Node {node.number} has version 2." in cluster.apply(node.number, skip_unreachable=True)["messages"]
    one.is_down = False
    with pytest.raises(SipherdError, match=r"missed node 2's version 2, .*: first run"):
        cluster.apply(to_version=2)
    assert "Version 2 of node 2 is now version 4." in cluster.apply(merge=True)["messages"]
    rows = list_versions(two.config)["versions"]
    assert [(row["version"], row["change"]) for row in rows[1:3]] == [(3, "1.txt"), (4, "2.txt")]
    with pytest.raises(SipherdError, match="no version 2"):
        cluster.apply(at=2, to_version=2)


@pytest.mark.parametrize("stopped", [1, 2])
def test_stopped_server_is_reported_in_json(cluster, stopped):
    cluster.nodes[stopped].is_running = False
    change(cluster.nodes[1], 1)
    for reloaded in ([3 - stopped], []):
        result = cluster.apply()
        assert result["warnings"] == [f"the server of node {stopped} is not running"]
        assert [node["node"] for node in result["nodes"] if node["action"]] == reloaded


def test_copied_node_id_is_refused_on_either_node(cluster, monkeypatch):
    cluster.nodes[2].write("node.id", "1")
    message = r"(?s)node 2 give it the ID 1.*write 2 into its node\.id.*Nothing has changed"
    with pytest.raises(SipherdError, match=message):
        cluster.apply(restart=True, force=True)
    monkeypatch.setattr(apply, "call_server", lambda *_: {"Clusters": [{"node_id": 2}]})
    with pytest.raises(SipherdError, match=message):
        apply.apply_to_cluster(apply.ApplyOptions(cluster.nodes[2].config, ssh="false"), cluster.report)


def test_copied_cluster_key_gets_a_warning(cluster):
    for node in cluster.nodes.values():
        keys = f'key_file = "cluster.key"\npeer_keys = {{ {3 - node.number} = "{"b" * 40}", 3 = "{"c" * 40}" }}'
        node.edit("sipherd.toml", "insecure = true", keys)
        node.write(".applyignore", "sipherd.toml"), node.write("cluster.key", "a" * 40, 0o600)
    assert "the same [cluster] key_file" in str(cluster.apply()["warnings"])
    cluster.nodes[2].write("cluster.key", "d" * 40)
    assert not cluster.apply()["warnings"]
