"""The two servers of docs/provider.md in network namespaces, with or without keepalived."""

from __future__ import annotations

import json
import os
import shutil
import signal
import sqlite3
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path
from typing import Final

from loadtests.databases.redis_server import RedisServer
from loadtests.machine import processes
from loadtests.machine.namespaces import PHONES_NAMESPACE, NamespaceNetwork
from loadtests.nodes import keepalived
from loadtests.nodes.installed_versions import InstalledSipherdVersions
from loadtests.nodes.node_relay import NodeRelay
from loadtests.nodes.servers import PROJECT_ROOT, ServerFailed, Sipherd, wait_until
from loadtests.nodes.tutorial import basic_provider_policy, replace_patterns
from loadtests.reliability.ledger import setup
from loadtests.reliability.ledger.tariffs import DECKS, format_deck
from loadtests.reliability.ledger.traffic import GATEWAY_IP_BY_ROLE, PHONES_IP, VIRTUAL_IP
from loadtests.reliability.ledger.trunks import PBX_NETWORK
from workers.clusterer.keys import generate_key_pair
from workers.control.health import HealthStatus, check_health
from workers.control.reload import reload_server
from workers.storage.setup import create_tables

_PAUSE_S: Final = 2.0
ROUTER_IP: Final = "192.0.2.1"
WITNESS_IP: Final = "192.0.2.30"
_NODE_STATE_CHANGE_TIMEOUT_S: Final = 60.0
_MIN_USERS_COPIED_PER_S: Final = 300


class HighAvailabilityNode(Sipherd):
    """One server of the active/standby pair, with the programs that manage its virtual IP."""

    def __init__(self, network: NamespaceNetwork, directory: Path, node_number: int, relays: str) -> None:
        directory.mkdir()
        super().__init__(directory, port=5060)
        self.network, self.node_number = network, node_number
        self.niceness = 0  # added to the server's nice value at each start
        self.cluster_public_key = generate_key_pair(directory / "cluster.key")
        self.cdr_file = directory / setup.CDR_FILE
        self.database_url = f"sqlite:///{self.runtime_dir}/sipherd.db"
        self.has_relay, address = relays != "none", setup.NODE_IPS[node_number]
        self.relay = NodeRelay(network, node_number, directory, address, "127.0.0.1" if relays == "local" else address)
        self._keepalived_processes: list[subprocess.Popen[bytes]] = []
        network.run_ip_command(node_number, "addr", "add", f"{setup.NODE_IPS[node_number]}/24", "dev", "eth0")
        network.run_ip_command(node_number, "route", "add", "default", "via", ROUTER_IP)

    def install(self, tree: Path) -> None:
        """Make the compiled source tree `tree` the version that the next start or in-place upgrade runs."""
        versions = InstalledSipherdVersions(self.directory)
        versions.install_from("new" if tree == PROJECT_ROOT else "old", tree)
        self.source_root = versions.current_symlink

    def upgrade_in_place(self) -> None:
        """Upgrade the running server from an installed older version to this one."""
        self.install(PROJECT_ROOT)
        os.kill(self.pid, signal.SIGUSR2)
        if not wait_until(lambda: " upgraded version=" in self.log, _NODE_STATE_CHANGE_TIMEOUT_S, 0.2):
            raise ServerFailed(f"node {self.node_number} was not upgraded: {self.log[-600:]}")

    def configure(self, peer: HighAvailabilityNode) -> None:
        """Write the configuration and the policy, and create the database."""
        is_current = self.source_root == peer.source_root == PROJECT_ROOT  # the nodes must have the same settings
        text = setup.build_config(self.node_number, self.directory, peer.cluster_public_key, has_service=is_current)
        text = replace_patterns(text, (r'(?m)^secret = ".*"', 'secret = "load-and-end-to-end-tests-0001"'))
        if self.source_root != PROJECT_ROOT:  # in release 1.4, a node is no seed by default
            text = text.replace("[cluster]\n", "[cluster]\nseed = true\n")
        policy = setup.build_policy("" if is_current else basic_provider_policy(), self.has_relay)
        if self.has_relay:
            text += f"[media]\nrtpengine = {json.dumps(sorted({self.relay.address, peer.relay.address}))}\n"
        self.config_path.write_text(f"{text}[workers]\nudp = 2\n")
        (self.directory / "routing.py").write_text(policy)
        if self.source_root == PROJECT_ROOT:
            create_tables(self.database_url)
        else:  # an older version has its own schema
            self.run_command("db", "create", "-c", str(self.config_path)).check_returncode()

    def import_rates(self, carrier: str, text: str) -> None:
        """Store a carrier's rate deck in the node's database."""
        result = self.run_command("db", "import-rates", carrier, "-", "-c", str(self.config_path), stdin_text=text)
        if result.returncode:
            raise ServerFailed(f"the rate deck of {carrier} was rejected: {result.stderr}")

    def erase_disk(self) -> None:
        """Simulate a replaced disk: empty the node's runtime directory and recreate the database tables."""
        shutil.rmtree(self.runtime_dir)
        self.runtime_dir.mkdir()
        create_tables(self.database_url)

    def server_command_line(self) -> list[str]:
        command = ["nice", "-n", str(self.niceness), *super().server_command_line()]
        return self.network.command_in_namespace(self.node_number, command)

    def wait_until_healthy(self, timeout_s: float = _NODE_STATE_CHANGE_TIMEOUT_S) -> None:
        """Wait until the node's health check reports that it handles requests and is synchronised."""
        if not wait_until(lambda: self._health() is HealthStatus.SERVING, timeout_s, 0.2):
            raise ServerFailed(f"node {self.node_number}: {check_health(self.runtime_dir).reason}")

    def _health(self) -> HealthStatus:
        return check_health(self.runtime_dir).status

    # -- The virtual IP ----------------------------------------------------------------------------

    @property
    def has_virtual_ip(self) -> bool:
        """True if the virtual IP is on this node's interface."""
        command = self.network.command_in_namespace(self.node_number, ["ip", "-o", "address"])
        return f" {VIRTUAL_IP}/".encode() in subprocess.check_output(command)

    def add_or_remove_virtual_ip(self, should_have_ip: bool) -> None:
        """Add or remove the virtual IP."""
        if should_have_ip != self.has_virtual_ip:
            action = "add" if should_have_ip else "del"
            self.network.run_ip_command(self.node_number, "addr", action, f"{VIRTUAL_IP}/24", "dev", "eth0")

    def announce_virtual_ip(self) -> None:
        """Make the router send the virtual IP's traffic here, as a gratuitous ARP does."""
        command = ["cat", "/sys/class/net/eth0/address"]
        mac = subprocess.check_output(self.network.command_in_namespace(self.node_number, command))
        self.network.run_ip_command(
            PHONES_NAMESPACE, "neigh", "replace", VIRTUAL_IP, "lladdr", mac.decode().strip(), "dev", "br0"
        )

    def configure_linux_bridge_port(self, *options: str) -> None:
        """Reconfigure the node's port on the Linux network bridge with `ip link set` options, for
        example to unplug it.
        """
        self.network.run_ip_command(PHONES_NAMESPACE, "link", "set", f"node{self.node_number}", *options)

    def start_keepalived(self) -> None:
        """Start keepalived and its helper script `tell-keepalived`. Both use the files that sipherd
        ships, adapted to this node's paths.
        """
        directory = self.directory
        texts = {
            "keepalived.conf": keepalived.build_keepalived_config(VIRTUAL_IP),
            "tell-keepalived": (self.source_root / "conf/failover/tell-keepalived").read_text(),
        }
        for name, text in texts.items():
            local_text = text.replace("/run/sipherd-health", f"{directory}/health")
            program = f"{sys.executable} -m sipherd"
            (directory / name).write_text(local_text.replace("/opt/sipherd/bin/sipherd", program))
        for stale_file in (*directory.glob("*.pid"), directory / "health"):
            stale_file.unlink(missing_ok=True)
        commands = (
            ["sh", f"{directory}/tell-keepalived", "-c", str(self.config_path)],
            [
                *("keepalived", "--vrrp", "--dont-fork", "--log-console", "--no-syslog"),
                *(f"--use-file={directory}/keepalived.conf", f"--pid={directory}/keepalived.pid"),
                f"--vrrp_pid={directory}/vrrp.pid",
            ],
        )
        with (directory / "keepalived.log").open("ab") as log:
            for argv in commands:
                command = self.network.command_in_namespace(self.node_number, argv)
                self._keepalived_processes.append(
                    subprocess.Popen(command, cwd=self.source_root, stdout=log, stderr=log)
                )

    def stop_keepalived(self, is_clean: bool) -> None:
        """Stop keepalived. Only after a clean stop has it released the virtual IP."""
        if is_clean and self._keepalived_processes:
            self._keepalived_processes[-1].terminate()
            self._keepalived_processes[-1].wait(_NODE_STATE_CHANGE_TIMEOUT_S)
        while self._keepalived_processes:
            process = self._keepalived_processes.pop()
            if process.poll() is None:
                processes.kill_tree(process.pid)
                process.wait()


class ActiveStandbyPair:
    """An active/standby pair of servers, with a method for each fault that can be injected.

    Each node runs an rtpengine, unless `relays` is "none". With "local" it uses only its own, and with "shared" both.
    """

    def __init__(self, network: NamespaceNetwork, directory: Path, uses_keepalived: bool, relays: str) -> None:
        # otherwise the bridge takes the address of a port, and changes it when that is unplugged
        network.run_ip_command(PHONES_NAMESPACE, "link", "set", "br0", "address", "02:00:00:00:00:01")
        for address in (f"{ROUTER_IP}/24", PHONES_IP, *GATEWAY_IP_BY_ROLE.values()):
            network.run_ip_command(PHONES_NAMESPACE, "addr", "add", address, "dev", "br0")
        self.nodes = [HighAvailabilityNode(network, directory / str(node), node, relays) for node in setup.NODE_IPS]
        self.active_node, self.standby_node = self.nodes
        network.run_ip_command(PHONES_NAMESPACE, "route", "add", "local", PBX_NETWORK, "dev", "lo")
        self.network, self._directory = network, directory
        self._uses_keepalived = uses_keepalived
        self.witness: RedisServer | None = None
        self.carrier_transport = ""  # with a value, the nodes also listen on TCP; see `setup.add_tcp`
        self.has_service = (
            False  # whether `start` also adds rate decks, trunk customers, and users who forward their calls
        )
        # in monotonic time: when replication was cut, and when both nodes received traffic
        self.replication_outage_start_times: list[float] = []
        self.split_brain_periods: list[tuple[float, float]] = []
        self.relay_loss_times: list[float] = []
        self.fault_log: list[tuple[float, str]] = []  # when each fault began, and its name

    def add_witness(self) -> None:
        """Give the pair a Redis server as its witness. Call this before `start`."""
        self.network.run_ip_command(PHONES_NAMESPACE, "addr", "add", WITNESS_IP, "dev", "br0")
        options = ("--bind", "127.0.0.1", WITNESS_IP, "--appendonly", "no")
        self.witness = RedisServer(self._directory / "witness", *options)

    def configure(self) -> None:
        """Write the files of both servers, and start the witness."""
        self.active_node.configure(self.standby_node)
        self.standby_node.configure(self.active_node)
        for node in self.nodes if self.carrier_transport else ():
            node.config_path.write_text(setup.add_tcp(node.config_path.read_text(), self.carrier_transport))
        if self.witness is not None:
            self.witness.start()
            address = f"{WITNESS_IP}:{self.open_witness_port(self.witness.port)}"
            url = self.witness.database_url().replace(f"127.0.0.1:{self.witness.port}", address)
            self.edit_configurations("[cluster]\n", f'[cluster]\nwitness = "{url}"\n')

    def open_witness_port(self, server_port: int) -> int:
        """Return the port at which the nodes reach the witness. A subclass may put a proxy there."""
        return server_port

    def edit_configurations(self, old: str, new: str) -> None:
        """Replace a text in the configuration files of both nodes."""
        for node in self.nodes:
            node.config_path.write_text(node.config_path.read_text().replace(old, new))

    def start(self, users: int) -> None:
        """Start both servers with `users` subscribers, and wait until those have been replicated to the standby."""
        self.configure()
        setup.add_users(self.active_node.database_url, users, self.has_service)
        for carrier, deck in DECKS.items() if self.has_service else ():
            self.active_node.import_rates(carrier, format_deck(deck))
        for node in self.nodes:
            self._boot(node)
        if not self._uses_keepalived:
            self._move_virtual_ip_to(self.active_node)
        self.wait_until_healthy_with_one_active_node(_NODE_STATE_CHANGE_TIMEOUT_S + users / _MIN_USERS_COPIED_PER_S)

    def close(self) -> None:
        """Kill every process of both nodes, and the witness."""
        for node in self.nodes:
            node.stop_keepalived(is_clean=False)
            node.kill_all_processes()
            node.relay.kill()
        if self.witness is not None:
            self.witness.stop()

    def wait_until_healthy_with_one_active_node(self, timeout_s: float = _NODE_STATE_CHANGE_TIMEOUT_S) -> None:
        """Wait until both nodes are healthy and exactly one has the virtual IP."""
        for _ in range(2):  # the second pass notices users that are still being copied
            time.sleep(1.0)
            for node in self.nodes:
                node.wait_until_healthy(timeout_s)
        if not wait_until(lambda: sum(x.has_virtual_ip for x in self.nodes) == 1, _NODE_STATE_CHANGE_TIMEOUT_S, 0.2):
            raise ServerFailed("the virtual IP is not on exactly one node")
        self.active_node, self.standby_node = sorted(self.nodes, key=lambda node: not node.has_virtual_ip)

    def _boot(self, node: HighAvailabilityNode) -> None:
        node.configure_linux_bridge_port("master", "br0")
        if node.has_relay:
            node.relay.start()
        node.spawn()
        if self._uses_keepalived:
            node.start_keepalived()

    def _move_virtual_ip_to(self, node: HighAvailabilityNode) -> None:
        for member in sorted(self.nodes, key=lambda member: member is node):
            member.add_or_remove_virtual_ip(member is node)
        node.announce_virtual_ip()

    def _simulate_keepalived_failover(self, holder: HighAvailabilityNode, delay_s: float = 0.0) -> None:
        if not self._uses_keepalived:
            time.sleep(delay_s)
            self._move_virtual_ip_to(holder)

    def _power_off(self, node: HighAvailabilityNode, successor: HighAvailabilityNode) -> None:
        node.configure_linux_bridge_port("nomaster")
        self.replication_outage_start_times.append(time.monotonic())
        self.kill_relay(node)
        node.suspend_all_processes()  # killing takes seconds on a busy machine
        self._simulate_keepalived_failover(successor, 0.8)
        node.stop_keepalived(is_clean=False)
        node.kill_all_processes()
        node.add_or_remove_virtual_ip(False)

    def kill_relay(self, node: HighAvailabilityNode) -> None:
        """End a node's rtpengine without warning."""
        self.relay_loss_times.append(time.monotonic())
        node.relay.kill()

    # -- Faults; each lasts about `seconds` --------------------------------------------------------

    def run_without_fault(self, seconds: float) -> None:
        """Wait for `seconds` without injecting a fault, as a baseline."""
        time.sleep(seconds)

    def inject_virtual_ip_move(self, seconds: float) -> None:
        """Move the virtual IP, while both servers keep running."""
        self.active_node.stop_keepalived(is_clean=True)
        self._simulate_keepalived_failover(self.standby_node)
        time.sleep(seconds)
        if self._uses_keepalived:
            self.active_node.start_keepalived()

    def inject_power_loss(self, seconds: float) -> None:
        """Cut the power of the active node."""
        self._power_off(self.active_node, self.standby_node)
        time.sleep(seconds)
        self._boot(self.active_node)

    def inject_worker_crashes(self, seconds: float) -> None:
        """Kill each worker of the active node."""
        for pid in self.active_node.worker_pids():
            processes.kill_tree(pid)
            time.sleep(seconds / 2)

    def inject_graceful_shutdown(self, seconds: float) -> None:
        """Stop the active server cleanly. Its virtual IP is moved to the other node first, as happens under systemd."""
        self.active_node.stop_keepalived(is_clean=True)
        self._simulate_keepalived_failover(self.standby_node)
        self.active_node.stop(_NODE_STATE_CHANGE_TIMEOUT_S)
        time.sleep(seconds)
        self._boot(self.active_node)

    def inject_pause(self, seconds: float) -> None:
        """Stop all processes of the active server for a moment."""
        self.active_node.suspend_all_processes()
        time.sleep(_PAUSE_S)
        self.active_node.resume_all_processes()
        time.sleep(seconds)

    def inject_restart(self, seconds: float) -> None:
        """Restart the active server. It keeps the virtual IP, unless keepalived moves it."""
        self.active_node.stop(_NODE_STATE_CHANGE_TIMEOUT_S)
        self.active_node.spawn()
        time.sleep(seconds)

    def inject_standby_upgrade(self, seconds: float) -> None:
        """Restart the standby with the version in this source tree, as one step of a rolling upgrade."""
        self.standby_node.stop(_NODE_STATE_CHANGE_TIMEOUT_S)
        self.standby_node.install(PROJECT_ROOT)
        self.standby_node.spawn()
        time.sleep(seconds)

    def inject_in_place_upgrade(self, seconds: float) -> None:
        """Upgrade the standby and then the active node in place, to the version in this source tree."""
        for node in (self.standby_node, self.active_node):
            node.upgrade_in_place()
            time.sleep(seconds)

    def inject_reloads(self, seconds: float) -> None:
        """Reload the active server again and again."""
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            if reasons := reload_server(self.active_node.runtime_dir).refused:
                raise ServerFailed(f"the reload was rejected: {reasons}")

    def inject_disk_wipe(self, seconds: float) -> None:
        """Erase the standby's disk, as if it had been replaced."""
        self._power_off(self.standby_node, self.active_node)
        self.standby_node.erase_disk()
        time.sleep(seconds)
        self._boot(self.standby_node)

    def inject_node_isolation(self, seconds: float) -> None:
        """Disconnect the standby node from the network for `seconds`, so that it also claims the virtual IP."""
        self.standby_node.configure_linux_bridge_port("nomaster")
        self.relay_loss_times.append(time.monotonic())
        time.sleep(0.8)
        if not self._uses_keepalived:
            self.standby_node.add_or_remove_virtual_ip(True)
        time.sleep(seconds)
        self.standby_node.configure_linux_bridge_port("master", "br0")
        self._simulate_keepalived_failover(self.active_node, 0.3)

    def inject_split_brain(self, seconds: float) -> None:
        """Cut the link between the nodes while the router sends traffic to each in turn.

        With a witness, only one node serves, so nothing is excused.
        """
        started_at = time.monotonic()
        for node in self.nodes:
            node.configure_linux_bridge_port("type", "bridge_slave", "isolated", "on")
        for node in (self.standby_node, self.active_node, self.standby_node):
            if not self._uses_keepalived:
                node.add_or_remove_virtual_ip(True)
                node.announce_virtual_ip()
            time.sleep(seconds / 3)
        for node in self.nodes:
            node.configure_linux_bridge_port("type", "bridge_slave", "isolated", "off")
        self._simulate_keepalived_failover(self.active_node, 0.3)
        self.wait_until_healthy_with_one_active_node()
        if self.witness is None:
            self.replication_outage_start_times.append(started_at)
            self.split_brain_periods.append((started_at, time.monotonic()))

    def inject_unwritable_cdr_file(self, seconds: float) -> None:
        """Make the active node's CDR file unwritable for `seconds`. If keepalived is used, first
        check that it moves the virtual IP to the standby.
        """
        file = self.active_node.cdr_file
        file.touch()
        file.rename(f"{file}.{time.monotonic_ns()}")
        file.mkdir()
        if self._uses_keepalived and not wait_until(
            lambda: self.standby_node.has_virtual_ip, _NODE_STATE_CHANGE_TIMEOUT_S, 0.2
        ):
            raise ServerFailed("the virtual IP stays with a node that cannot write CDRs")
        time.sleep(seconds)
        file.rmdir()

    def inject_database_outage(self, seconds: float) -> None:
        """Let every query of the users fail on both nodes for `seconds`."""
        self._rename_table("subscriber", "away")
        time.sleep(seconds)
        self._rename_table("away", "subscriber")

    def _rename_table(self, name: str, new_name: str) -> None:
        for node in self.nodes:
            with closing(sqlite3.connect(node.database_url.removeprefix("sqlite:///"))) as database:
                database.execute(f"ALTER TABLE {name} RENAME TO {new_name}")

    def inject_relay_restart(self, seconds: float) -> None:
        """Restart the active node's rtpengine, which loses its sessions."""
        self.kill_relay(self.active_node)
        self.active_node.relay.start()
        time.sleep(seconds)

    def inject_relay_crash(self, seconds: float) -> None:
        """Leave the active node without its rtpengine for `seconds`."""
        self.kill_relay(self.active_node)
        time.sleep(seconds)
        self.active_node.relay.start()

    def inject_relay_control_cut(self, seconds: float) -> None:
        """Drop the commands to the active node's rtpengine for `seconds`, while it still forwards RTP."""
        self.active_node.relay.set_control_link(False)
        time.sleep(seconds)
        self.active_node.relay.set_control_link(True)
