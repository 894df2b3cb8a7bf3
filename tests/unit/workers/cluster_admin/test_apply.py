"""`sipherd cluster apply` with simulated nodes, which fail or are interrupted at every step."""

from __future__ import annotations

import re
from itertools import count
from pathlib import Path

import pytest

from proxy.errors import SipherdError
from workers.cluster_admin.apply import ApplyOptions, ApplyRun, Node, apply_to_cluster
from workers.cluster_admin.file_sets import describe_difference, select_needed
from workers.cluster_admin.messages import ApplyRecord, Request, Response

OLD = {"routing.py": b"old\n", "sipherd.toml": b"capacity = 1\n"}
NEW = {**OLD, "routing.py": b"new\n", "tls.crt": b"certificate"}
NEEDS_RESTART = {**NEW, "sipherd.toml": b"capacity = 2\n"}


class SimulatedNode:
    def __init__(self, cluster, number):
        self.cluster, self.number, self.rejects_reloads = cluster, number, False
        self.files, self.running, self.record = dict(OLD), dict(OLD), ApplyRecord()

    def run_step(self, request):
        if self.number in self.cluster.unreachable or self.cluster.before_step():
            return Response(errors=["failed"])
        self.cluster.steps.append((request.step, self.number))
        needs_restart = (request.files or self.files)["sipherd.toml"] != self.running["sipherd.toml"]
        match request.step:
            case "describe":
                is_active = self.cluster.holder == self.number
                return Response(is_running=True, is_active=is_active, files=dict(self.files), record=self.record)
            case "check":
                return Response(restart_settings=["capacity"] * needs_restart, can_restart=True)
            case "begin":
                self.record = request.record
            case "install":
                self.files |= request.files
            case "reload" if needs_restart or self.rejects_reloads:
                return Response(errors=["rejected"], is_rejected=True)
            case _:
                assert request.step == "reload" or self.cluster.holder != self.number, "the active node is restarted"
                self.running = dict(self.files)
        return Response()


class SimulatedCluster:
    has_virtual_ip = True

    def __init__(self, holder=1, size=2):
        self.nodes = {number: SimulatedNode(self, number) for number in range(1, size + 1)}
        self.holder, self.unreachable, self.steps, self.lines = holder, set(), [], []
        self.before_step = lambda: False

    def require_successor(self, leaving):
        pass

    def switch_over(self, timeout_s):
        self.holder = self.holder % len(self.nodes) + 1
        return "switched"

    def apply(self, at=1, edit=None, **options):
        self.nodes[at].files |= edit or {}
        nodes = [Node(number, self.nodes[number]) for number in sorted(self.nodes, key=lambda number: number != at)]
        ApplyRun(ApplyOptions(Path(), **options), nodes, lambda: self, self.lines.append).run(
            dict(self.nodes[at].files), "cluster.key"
        )

    def runs(self, files):
        return all(files.items() <= node.running.items() for node in self.nodes.values())


def at_step(position, action):
    steps = count()
    return lambda: next(steps) == position and action()


def interrupt():
    raise KeyboardInterrupt


each_layout = pytest.mark.parametrize(("holder", "size"), [(1, 2), (2, 2), (2, 3)])
each_change = pytest.mark.parametrize("new", [NEW, NEEDS_RESTART], ids=["reload", "restart"])


@each_layout
def test_all_nodes_check_first_and_the_active_one_reloads_last(holder, size):
    cluster = SimulatedCluster(holder, size)
    cluster.apply(edit=NEW)
    names = [name for name, _ in cluster.steps]
    assert (names[: names.index("install")].count("check"), cluster.steps[-1]) == (size, ("reload", holder))
    assert cluster.runs(NEW)


@each_layout
@each_change
@pytest.mark.parametrize("undo", [False, True])
def test_second_run_finishes_one_that_was_interrupted_at_any_step(holder, size, new, undo):
    for position in count():
        cluster = SimulatedCluster(holder, size)
        if undo:
            cluster.apply(edit=new, restart=True)
        cluster.before_step = at_step(position, interrupt)
        try:
            cluster.apply(edit={} if undo else new, restart=True, undo=undo)
            break
        except KeyboardInterrupt:
            cluster.apply(restart=True, undo=undo)
        assert cluster.runs(OLD if undo else new)
        cluster.apply(at=2, restart=True, undo=True)
        assert cluster.runs(OLD)
    assert position > 5 * size


@each_layout
@each_change
def test_failure_at_any_step_restores_all_nodes_and_keeps_the_edit(holder, size, new):
    for position in count():
        cluster = SimulatedCluster(holder, size)
        cluster.before_step = at_step(position, lambda: True)
        try:
            cluster.apply(edit=new, restart=True)
            break
        except SipherdError as error:
            message = str(error)
        assert "Nothing has changed" in message or "All nodes run the previous version" in message
        assert cluster.runs(OLD)
        assert (cluster.nodes[1].files, OLD.items() <= cluster.nodes[2].files.items()) == (new, True)
        cluster.apply(restart=True)
        assert cluster.runs(new)
    assert position > 5 * size


@each_layout
@pytest.mark.parametrize("number", [1, 2])
def test_node_that_rejects_every_reload_counts_as_restored(holder, size, number):
    cluster = SimulatedCluster(holder, size)
    cluster.nodes[number].rejects_reloads = True
    with pytest.raises(SipherdError, match="All nodes run the previous version"):
        cluster.apply(edit=NEW)
    assert (cluster.runs(OLD), cluster.nodes[1].files) == (True, NEW)


@each_layout
def test_failed_run_without_a_difference_does_not_undo_an_earlier_one(holder, size):
    cluster = SimulatedCluster(holder, size)
    cluster.apply(edit=NEW)
    cluster.nodes[holder].rejects_reloads = True
    with pytest.raises(SipherdError, match="No file has changed"):
        cluster.apply()
    assert cluster.runs(NEW)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"edit": NEEDS_RESTART}, "needs a restart for capacity"),
        ({"undo": True}, "no previous version"),
        ({"edit": {"cluster.key": b"new"}}, "different keys"),
    ],
)
def test_refusal_changes_nothing(options, message):
    cluster = SimulatedCluster()
    with pytest.raises(SipherdError, match=message):
        cluster.apply(**options)
    cluster.apply(edit=NEEDS_RESTART, restart=True, dry_run=True, force=True)
    assert {name for name, _ in cluster.steps} <= {"describe", "check"}


def test_node_that_was_skipped_cannot_revert_the_others_by_mistake():
    cluster = SimulatedCluster()
    cluster.unreachable = {2}
    with pytest.raises(SipherdError, match="--skip-unreachable"):
        cluster.apply(edit=NEW)
    assert cluster.runs(OLD)
    cluster.apply(skip_unreachable=True)
    cluster.unreachable = set()
    with pytest.raises(SipherdError, match="missed a change"):
        cluster.apply(at=2)
    cluster.apply()
    assert cluster.runs(NEW)
    cluster.apply(at=2, undo=True)
    assert cluster.runs(OLD)


@pytest.mark.parametrize(
    "line",
    [
        'north = { uri = "sip:a", password = "hunter2", calls = 3 }',
        "secret='hunter2'",
        'urls = ["mysql://sipherd:hunter2@db/sipherd"]',
        'API_KEY = "a\\"hunter2"',
        '{"token": "hunter2"}',
    ],
)
def test_difference_shows_no_secret(line):
    new = {"sipherd.toml": f'{line}\nkey = "file:tls.key"'.encode(), "tls.key": b"hunter2"}
    text = "\n".join(describe_difference({"sipherd.toml": b"", "tls.key": b""}, new))
    assert ("hunter2" in text, "***" in text, "file:tls.key" in text, "tls.key changes" in text) == (False, *[True] * 3)


def test_previous_version_has_no_files_that_only_the_peer_needs():
    files = {"sipherd.toml": b'certificate = "2030.crt"', "2030.crt": b"", "notes.txt": b""}
    assert [*select_needed(files, ["sipherd.toml"])] == ["sipherd.toml", "2030.crt"]


def test_binary_files_survive_the_way_to_a_node():
    request = Request(step="install", files={"music.wav": bytes(range(256))})
    assert Request.model_validate_json(request.model_dump_json()) == request


def test_nodes_of_another_site_keep_their_configuration(tmp_path):
    config = tmp_path / "sipherd.toml"
    (tmp_path / "node-id").write_text("1")
    (tmp_path / "var").mkdir()  # or the check would run as the user of an installed package
    config.write_text(
        '[node]\nid = "file:node-id"\nruntime_dir = "var"\nsecret = "the secret of both sites, 32 bytes"\n'
        '[cluster]\nbind = "tcp://127.0.0.1"\ninsecure = true\npeers = { 2 = "tcp://127.0.0.2" }\n'
        '[[cluster.further]]\nid = 3\ncontents = ["location"]\n'
        'peers = { 2 = "tcp://127.0.0.2", 3 = "tcp://127.0.1.1", 4 = "tcp://127.0.1.2" }\n'
    )
    lines = []
    apply_to_cluster(ApplyOptions(config, dry_run=True, skip_unreachable=True, ssh="false"), lines.append)
    assert re.findall(r"Skipping node (\d)", "".join(lines)) == ["2"]
