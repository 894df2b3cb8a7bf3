"""Nodes for `sipherd cluster apply` with real files, versions and locks. Only the servers and ssh are simulated."""

from __future__ import annotations

import shutil
from contextlib import ExitStack, closing
from pathlib import Path
from unittest.mock import patch

from proxy.errors import SipherdError
from sipherd.cli.script_output import ChangeReport
from sipherd.cluster_admin.agent import NodeAgent
from sipherd.cluster_admin.apply import ApplyRun, Node, apply_to_cluster
from sipherd.cluster_admin.file_sets import read_ignore_patterns
from sipherd.cluster_admin.history import store_first_version
from sipherd.cluster_admin.messages import Request, Response
from sipherd.cluster_admin.plan import ApplyOptions, SharingRules
from tests.support.policy_text import EVERY_REQUEST

CONFIG = """[node]
id = "file:node.id"
runtime_dir = "../var"
secret = "the secret of all nodes, 32 bytes"
[routing]
script = "routing.py"
[cluster]
insecure = true
peers = { 1 = "tcp://127.0.0.1", 2 = "tcp://127.0.0.2", 3 = "tcp://127.0.0.3" }
[location]
capacity = 1000
"""
POLICY = f"FIRST = 0\n\n\n\nSECOND = 0\n\n\n{EVERY_REQUEST}    request.reply(404)\n"


class SimulatedNode:
    """A machine, which is also its own `LocalServer`. `running` has the files that its server has loaded."""

    def __init__(self, cluster: SimulatedCluster, directory: Path, number: int) -> None:
        self.cluster = cluster
        self.number = number
        self.directory = directory / "etc"
        self.config = self.directory / "sipherd.toml"
        self.is_running = True
        self.is_down = False
        self.rejects_reloads = False
        self.can_start = lambda: True
        self.load_count = 0
        self.directory.mkdir(parents=True)
        (directory / "var").mkdir()
        for name, text in {"node.id": str(number), "sipherd.toml": CONFIG, "routing.py": POLICY}.items():
            self.write(name, text)
        self.running = self.read_files()

    def write(self, name: str, text: str, mode: int | None = None) -> None:
        (self.directory / name).parent.mkdir(exist_ok=True)
        (self.directory / name).write_text(text)
        if mode is not None:
            (self.directory / name).chmod(mode)

    def edit(self, name: str, old: str, new: str) -> None:
        text = (self.directory / name).read_text()
        assert old in text
        self.write(name, text.replace(old, new))

    def read_files(self) -> dict[str, tuple[str, int]]:
        """Return the text and the mode of each file, except the node's ID."""
        files = (path for path in self.directory.rglob("*") if path.is_file() and path.name != "node.id")
        return {str(x.relative_to(self.directory)): (x.read_text(), x.stat().st_mode & 0o777) for x in files}

    def forget_versions(self) -> None:
        shutil.rmtree(self.directory.with_name("var-versions"))

    def is_active(self) -> bool:
        return self.cluster.holder == self.number

    def read_start_time(self) -> float:
        return 0.0

    def check(self, files, request: Request) -> Response:
        if "sipherd.toml" not in request.change.after:  # each node has its own
            return Response()
        digest = request.change.after["sipherd.toml"].digest
        text = (files.read_contents([digest]) | request.contents)[digest].decode()
        return Response(restart_settings=["capacity"] * self._needs_restart(text), can_restart=True)

    def _needs_restart(self, config_text: str) -> bool:
        return ("capacity = 1000" in config_text) != ("capacity = 1000" in self.running["sipherd.toml"][0])

    def reload(self) -> Response:
        if self.rejects_reloads or self._needs_restart(self.config.read_text()):
            return Response(errors=["rejected"], is_rejected=True)
        self.load_count += 1
        self.running = self.read_files()
        return Response(summary="reloaded")

    def restart(self) -> Response:
        assert not self.is_active(), "the active node is restarted"
        self.is_running = self.can_start()
        if not self.is_running:
            return Response(errors=["the port is in use"])
        self.load_count += 1
        self.running = self.read_files()
        return Response(summary="restarted")

    def write_audit_note(self, text: str, outcome: str) -> None:
        pass


class _Session:
    """Passes each step through JSON to a node's agent. `cluster.on_step` can fail or interrupt it."""

    def __init__(self, node: SimulatedNode) -> None:
        self._node = node
        self._agent = NodeAgent(node.config, lambda _: node)
        self.close = self._agent.close

    def run_step(self, request: Request) -> Response:
        cluster = self._node.cluster
        if self._node.is_down or cluster.on_step():
            return Response(errors=["no connection"], is_unreachable=True)
        cluster.steps.append((request.step, self._node.number))
        response = self._agent.run_step(Request.model_validate_json(request.model_dump_json()))
        if cluster.on_step():
            return Response(errors=["the response is lost"])
        return Response.model_validate_json(response.model_dump_json())


class SimulatedCluster:
    """Nodes that have each stored their first version. It is also its own `ServiceMover`."""

    has_virtual_ip = True

    def __init__(self, directory: Path, holder: int = 1, size: int = 2) -> None:
        self.nodes = {number: SimulatedNode(self, directory / str(number), number) for number in range(1, size + 1)}
        self.holder = holder
        self.steps: list[tuple[str, int]] = []
        self.on_step = lambda: False
        self.report = ChangeReport(as_json=True)
        for node in self.nodes.values():
            store_first_version(node.config)

    def require_successor(self, leaving: int) -> None:
        pass

    def vacate(self, node: int, timeout_s: float) -> str:
        if node != self.holder:
            return ""
        self.holder = self.holder % len(self.nodes) + 1
        return "switched"

    def _connect(self, node: SimulatedNode) -> SimulatedCluster:
        """Return the `ServiceMover`, which needs the server of the node that runs the command."""
        if not node.is_running:
            raise SipherdError("cannot connect to the server")
        return self

    def apply(self, at: int = 1, **options) -> dict:
        """Run the command on a node, and return its JSON output."""
        own = self.nodes[at]
        self.report = ChangeReport(as_json=True)
        with ExitStack() as sessions:
            numbers = sorted(self.nodes, key=lambda number: number != at)
            nodes = [Node(each, sessions.enter_context(closing(_Session(self.nodes[each])))) for each in numbers]
            run = ApplyRun(ApplyOptions(own.config, **options), nodes, lambda: self._connect(own), self.report)
            run.run(SharingRules(read_ignore_patterns(own.directory), "cluster.key"))
        return self.report.fields

    def run_command(self, **options) -> dict:
        """Like `apply` on node 1, but with the part of the command that reads the configuration."""
        self.report = ChangeReport(as_json=True)
        with patch.multiple(
            "sipherd.cluster_admin.apply",
            NodeAgent=lambda _: _Session(self.nodes[1]),
            SshAgent=lambda _, host, *__: _Session(self.nodes[int(host[-1])]),
            _find_peers=lambda config, _: ({x: config.cluster.peers[x].host for x in self.nodes if x != 1}, set()),
        ):
            apply_to_cluster(ApplyOptions(self.nodes[1].config, **options), self.report)
        return self.report.fields

    def runs(self, files: dict) -> bool:
        """Return True if every node that is up has these files, and has loaded them."""
        return all(node.read_files() == node.running == files for node in self.nodes.values() if not node.is_down)
