"""The tutorial's provider on a pair of nodes, alone or beside other pairs that share its registrations and limits."""

from __future__ import annotations

import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from loadtests.machine.processes import process_tree_pids
from loadtests.nodes.servers import PROJECT_ROOT, Server, Sipherd, wait_for
from loadtests.nodes.setups import settings
from loadtests.speed.ordinary_day.population import Traffic
from loadtests.speed.ordinary_day.providers import SipherdProvider
from workers.clusterer.keys import generate_key_pair

_STANDBY_DATABASE: Final = "standby"
_SHARED_CLUSTER: Final = """[[cluster.further]]
id = 100
contents = ["location", "profiles", "limits", "destinations"]
seed = true
peers = {{ {peers} }}
homes = {{ {homes} }}
"""


def _sip_port(pair: int) -> int:
    return 5_000 + 10 * pair


def _list_nodes(pair: int) -> list[int]:
    return [2 * pair - 1, 2 * pair]


def _format_peers(nodes: list[int]) -> str:
    return ", ".join(f'{node} = "tcp://127.0.8.{node}:5555"' for node in nodes)


class PairProvider(SipherdProvider):
    """Pair `number` of `count`, with an encrypted link, a lease, and a database and a health reporter for each node.

    Both nodes have the virtual IP, 127.0.0.1. The one that starts first holds the lease.
    """

    def __init__(self, traffic: Traffic, directory: Path, number: int, count: int, root: Path = PROJECT_ROOT) -> None:
        super().__init__(traffic, directory, root, f"sipherd, pair {number} of {count}")
        self._number, self._count, self._key_file = number, count, directory.parent / "cluster.key"
        self.sip_port, self.binding_count = _sip_port(number), count * traffic.phones
        self.user_prefix += str(number)
        self.can_fail_over = False  # True: the standby advertises the active node's UDP port
        self._health_pids: list[int] = []

    def _start_servers(self, cleanup: ExitStack) -> None:
        super()._start_servers(cleanup)
        wait_for(lambda: self.holds_lease(self.server))
        self._fill_database(_STANDBY_DATABASE)
        self.standby = self._configure_standby()
        cleanup.callback(self.standby.kill_all_processes)
        self.standby.spawn()
        wait_for(lambda: " running udp=" in self.standby.log, 60)
        # No virtual IP would follow it if it took over from a peer that is short of CPU time.
        self.standby.ctl("cluster_maintenance", status=1)
        for directory in (self.directory, self.standby.directory):
            command = [sys.executable, "-m", "sipherd", "health", "--watch", "-c", directory / "sipherd.toml"]
            reporter = subprocess.Popen(command, cwd=self._source_root, stdout=subprocess.DEVNULL)
            cleanup.enter_context(reporter)
            cleanup.callback(reporter.kill)
            self._health_pids.append(reporter.pid)

    @staticmethod
    def holds_lease(node: Server) -> bool:
        """Return True if a node of the pair serves the virtual IP."""
        assert isinstance(node, Sipherd)
        return bool(node.ctl("cluster_status")["Failover"]["leases"][0]["is_held"])

    def list_pids(self) -> list[int]:
        return [*super().list_pids(), self._health_pids[0]]

    def list_standby_pids(self) -> list[int]:
        return [*process_tree_pids(self.standby.pid), self._health_pids[1]]

    def _configure_server(self, tcp_port: int) -> Server:
        server, nodes = super()._configure_server(tcp_port), _list_nodes(self._number)
        assert isinstance(server, Sipherd)
        if not self._key_file.exists():
            generate_key_pair(self._key_file)
        text = settings.replace_once(server.config_path.read_text(), "^id = 1", f"id = {nodes[0]}")
        text = settings.replace_once(text, r"^\[dialog\]", '[dialog]\nsharing_tag = "vip"')
        text += f"[cluster]\nid = {self._number}\npeers = {{ {_format_peers(nodes)} }}\nseed = true\n"
        text += f'key_file = "{self._key_file}"\nshared_key = true\ntags = {{ vip = {{ address = "127.0.0.1" }} }}\n'
        if self._count > 1:
            pairs = range(1, self._count + 1)
            homes = ", ".join(f'"127.0.0.1:{_sip_port(pair)}" = {_list_nodes(pair)}' for pair in pairs)
            text += _SHARED_CLUSTER.format(peers=_format_peers([*range(1, 2 * self._count + 1)]), homes=homes)
        server.config_path.write_text(text)
        return server

    def _configure_standby(self) -> Sipherd:
        directory, nodes = self.directory / "standby", _list_nodes(self._number)
        directory.mkdir()
        standby, text = Sipherd(directory), (self.directory / "sipherd.toml").read_text()
        standby.source_root = self._source_root
        advertised = f"=127.0.0.1:{self.sip_port}" if self.can_fail_over else ""
        for name in ("routing.py", "server.crt", "server.key"):
            shutil.copy(self.directory / name, directory)
        for pattern, replacement in {
            rf"^\[node\]\nid = {nodes[0]}": f"[node]\nid = {nodes[1]}",
            "^runtime_dir = .*": f'runtime_dir = "{standby.runtime_dir}"',
            r'^(urls = .*/)\w+"\]': rf'\1{_STANDBY_DATABASE}"]',
            "^udp = .*": f'udp = ["127.0.0.1:{self.sip_port + 1}{advertised}"]',
            "^tls = .*": f'tls = ["127.0.0.1:{self.sip_port + 2}"]',
        }.items():
            text = settings.replace_once(text, pattern, replacement)
        standby.config_path.write_text(text)
        return standby
