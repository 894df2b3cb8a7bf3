"""The nodes of a layout as real servers in network namespaces. The phones' namespace is their router."""

from __future__ import annotations

import argparse
import os
import selectors
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

from loadtests.databases.mariadb import MariaDb
from loadtests.machine.namespaces import PHONES_IP, PHONES_NAMESPACE, NamespaceNetwork, node_static_address
from loadtests.nodes.api_client import ApiClient, build_control_section_toml
from loadtests.nodes.node_relay import NodeRelay
from loadtests.nodes.servers import ServerFailed, Sipherd, wait_until
from loadtests.nodes.tutorial import add_anchoring
from loadtests.phones.push_service import FakePushService
from loadtests.reliability.layouts.definitions import Layout, build_policy, format_toml, merge_settings
from loadtests.reliability.layouts.deployment import PHONE_IPS, START_TIMEOUT_S, Deployment, Failure, Sleep, T, expect
from loadtests.reliability.layouts.matrix import count_users
from loadtests.reliability.layouts.parties import Party
from loadtests.reliability.ledger import setup
from loadtests.reliability.ledger.agent import Address
from loadtests.reliability.ledger.audio import AudioStreams
from loadtests.reliability.ledger.driver import find_leftover_call_state
from loadtests.reliability.ledger.scheduler import Scheduler
from loadtests.reliability.ledger.traffic import GATEWAY_IP_BY_ROLE
from workers.clusterer.keys import generate_key_pair
from workers.control.health import HealthStatus, check_health
from workers.storage.setup import create_tables

_WAKE_UP_S: Final = 0.2  # until a resumed node's heartbeats are current
_COMPARISON_ATTEMPTS: Final = 10
_PACKET_INTERVAL_S: Final = 0.2
_RESUME_INTERVAL_S: Final = 0.1  # for each node that has no core of its own
_API_PORT: Final = 8888
_FIRST_ROUTING_TABLE: Final = 100  # one per place, from which its parties' datagrams are routed
_SMALL_TABLES: Final = {"location": {"capacity": 10_000}, "dialog": {"capacity": 2_000}, "workers": {"udp": 2}}


class _Node(Sipherd):
    def __init__(self, network: NamespaceNetwork, directory: Path, number: int) -> None:
        directory.mkdir()
        super().__init__(directory, port=5060)
        self._network, self._number = network, number
        self.public_key = generate_key_pair(directory / "cluster.key")

    def server_command_line(self) -> list[str]:
        return self._network.command_in_namespace(self._number, super().server_command_line())


class ProcessDeployment(Deployment):
    """Real nodes with an rtpengine each, and with SQLite or a shared MariaDB. `stack` releases them."""

    has_real_processes = True
    _prefix_length = 32  # of the nodes' addresses, so that even the peers' traffic passes the router

    def __init__(self, layout: Layout, directory: Path, stack: ExitStack, options: argparse.Namespace) -> None:
        super().__init__(layout, directory, Scheduler(), options.seed)
        directory.mkdir()
        self._user_count = count_users(layout, options)
        self.resume_interval_s = _RESUME_INTERVAL_S * max(len(layout.nodes) - len(os.sched_getaffinity(0)), 0)
        self.network = stack.enter_context(NamespaceNetwork(len(layout.nodes)))
        stack.enter_context(self.network.enter_namespace(PHONES_NAMESPACE))
        self._set_up_routing()
        self._selector = stack.enter_context(selectors.DefaultSelector())
        self._threads = stack.enter_context(ThreadPoolExecutor())
        self._push_service = stack.enter_context(FakePushService(PHONES_IP))
        self._sockets: dict[Party, socket.socket] = {}
        self._start_by_node: dict[int, Future[None]] = {}  # of the running nodes
        self.longest_lag_s = 0.0  # for how long the parties have not run
        shared_url = self._create_shared_database(stack) if layout.has_shared_database else ""
        self.nodes = {number: _Node(self.network, directory / str(number), number) for number in layout.nodes}
        self._audio = stack.enter_context(closing(AudioStreams(self.scheduler, _PACKET_INTERVAL_S)))
        delay_s = 0 if options.faults == ["none"] else 30  # `find_leftover_media` then need not wait
        for number, host in enumerate(layout.node_ips, 1):
            self.relays[number] = NodeRelay(self.network, number, self.nodes[number].directory, host, host, delay_s)
            stack.callback(self.relays[number].kill)
            self.relays[number].start()
        for number, node in self.nodes.items():
            stack.callback(node.kill_all_processes)
            self._configure(number, shared_url or f"sqlite:///{node.runtime_dir}/sipherd.db")
        self.scheduler.now = time.monotonic()

    def _ip(self, namespace: int | str, command: str) -> None:
        self.network.run_ip_command(namespace, *command.split())

    def _set_up_routing(self) -> None:
        options = {
            f"conf/{device}/{name}": "0" for device in ("all", "br0") for name in ("send_redirects", "rp_filter")
        }
        for name, value in (options | {"ip_forward": "1"}).items():
            Path("/proc/sys/net/ipv4", name).write_text(value)
        for host in (*PHONE_IPS, *GATEWAY_IP_BY_ROLE.values()):
            self._ip(PHONES_NAMESPACE, f"addr add {host}/32 dev lo")
        for node, host in enumerate(self.layout.node_ips, 1):
            self._ip(node, f"addr add {host}/{self._prefix_length} dev eth0")
            self._ip(node, f"route add default via {PHONES_IP} src {host}")
            self._ip(PHONES_NAMESPACE, f"route add {host} via {node_static_address(node)}")
        for place in range(len(self.serving)):
            self._ip(PHONES_NAMESPACE, f"rule add fwmark {place + 1} pref 10 lookup {_FIRST_ROUTING_TABLE + place}")

    def _create_shared_database(self, stack: ExitStack) -> str:
        (self.directory / "db").mkdir()
        self._database = MariaDb(self.directory / "db")
        self._database.start()
        stack.callback(self._database.stop)
        self._database.create_database("sipherd")
        return f"mysql://root@localhost/sipherd?unix_socket={self._database.socket}"

    def _configure(self, number: int, database_url: str) -> None:
        node, push = self.nodes[number], {"push": {"url": self._push_service.url}}
        settings = merge_settings(self.layout.build_settings(number, node.directory, database_url), _SMALL_TABLES, push)
        settings["media"] = {"rtpengine": [self.relays[peer].address for peer in self.layout.site_of(number)]}
        if "cluster" in settings:
            settings["cluster"]["peer_keys"] = {x: peer.public_key for x, peer in self.nodes.items() if x != number}
        node.config_path.write_text(format_toml(settings) + build_control_section_toml(_API_PORT))
        (node.directory / "routing.py").write_text(add_anchoring(build_policy(self.layout)))
        if number == 1 or not self.layout.has_shared_database:
            create_tables(database_url)
            setup.add_users(database_url, self._user_count)

    def run_until(self, is_done: Callable[[], bool]) -> None:
        """Exchange datagrams and run the scheduler."""
        while not is_done():
            for key, _ in self._selector.select(min(self.scheduler.next_due_time - time.monotonic(), 0.1)):
                with suppress(BlockingIOError):
                    while True:
                        data, (host, _) = self._sockets[key.data].recvfrom(65_535)
                        self.trace(f"{host} > {key.data.address}", data)
                        key.data.receive_from(host, data)
            self.longest_lag_s = max(self.longest_lag_s, time.monotonic() - self.scheduler.now)
            self.scheduler.run_until(time.monotonic())

    async def run_in_thread(self, what: str, function: Callable[[], T], timeout_s: float = 90.0) -> T:
        """Return the result of a blocking function, while the parties keep running."""
        future = self._threads.submit(function)
        await expect(what, future.done, timeout_s)
        return future.result()

    def add_party(self, role: str, user: str, address: Address, place: int) -> Party:
        party = super().add_party(role, user, address, place)
        party.audio_streams = self._audio
        sock = self._sockets[party] = socket.socket(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        sock.bind(address)
        self._selector.register(sock, selectors.EVENT_READ, party)
        return party

    def remove_party(self, party: Party) -> None:
        super().remove_party(party)
        with self._sockets.pop(party) as sock:
            self._selector.unregister(sock)

    def transmit(self, party: Party, host: str, data: bytes) -> None:
        place = next(party.places)
        self.trace(f"{party.address} > {host} at place {place}", data)
        self._sockets[party].setsockopt(socket.SOL_SOCKET, socket.SO_MARK, place + 1)
        with suppress(OSError):
            self._sockets[party].sendto(data, (host, 5060))

    def route(self, place: int, node: int) -> None:
        super().route(place, node)
        table = _FIRST_ROUTING_TABLE + place if self.layout.is_anycast else "main"
        self._ip(
            PHONES_NAMESPACE,
            f"route replace {self.layout.sip_ips[place]} via {node_static_address(node)} table {table}",
        )

    def start(self, node: int) -> None:
        self.nodes[node].spawn()
        self._start_by_node[node] = self._threads.submit(self._wait_until_serving, node)

    def _wait_until_serving(self, node: int) -> None:
        """Block until a node is healthy and has its REST API. In the main thread, this would stall the parties."""
        self.relays[node].start()
        deadline = time.monotonic() + START_TIMEOUT_S
        while time.monotonic() < deadline:
            time.sleep(0.3)
            if check_health(self.nodes[node].runtime_dir).status is HealthStatus.SERVING:
                with self.network.enter_namespace(node), suppress(ConnectionRefusedError):
                    socket.create_connection(("127.0.0.1", _API_PORT)).close()
                    return
        print(f"node {node}: {check_health(self.nodes[node].runtime_dir).reason}", file=sys.stderr)
        raise Failure(f"node {node} is not serving")

    async def stop(self, node: int) -> None:
        del self._start_by_node[node]
        await self.run_in_thread(f"node {node} to stop", partial(self.nodes[node].stop, 60))

    def power_off(self, node: int) -> None:
        del self._start_by_node[node]
        self.relays[node].kill()
        self.nodes[node].suspend_all_processes()
        self.nodes[node].kill_all_processes()

    def pause(self, node: int, seconds: float) -> None:
        self.nodes[node].suspend_all_processes()
        self.paused_until[node] = self.scheduler.now + seconds
        self.scheduler.call_later(seconds, self.nodes[node].resume_all_processes)

    def is_serving(self, node: int) -> bool:
        start = self._start_by_node.get(node)
        return start is not None and start.done() and start.exception() is None

    def set_address(self, node: int, has_address: bool) -> None:
        with suppress(subprocess.CalledProcessError):  # it is so already
            self._ip(node, f"addr {'add' if has_address else 'del'} {self.layout.sip_ip_of(node)}/32 dev eth0")

    def set_site_link(self, is_up: bool) -> None:
        for source, destination in (self.layout.sip_ips, self.layout.sip_ips[::-1]):
            rule = f"from {source}/24 to {destination}/24 pref 5 blackhole"
            self._ip(PHONES_NAMESPACE, f"rule {'del' if is_up else 'add'} {rule}")

    def set_database(self, is_up: bool) -> None:
        if is_up:
            self._database.resume_or_restart()
        else:
            self._database.signal(signal.SIGKILL)

    async def start_relay(self, node: int) -> None:
        await self.run_in_thread(f"the relay of node {node} to start", self.relays[node].start)

    async def call_api(self, node: int, method: str, path: str, body: object = None) -> int:
        def send() -> int:
            with self.network.enter_namespace(node):
                return ApiClient(_API_PORT).request(method, path, body).status

        return await self.run_in_thread("a response from the REST API", send)

    async def run_command(self, node: int, name: str, **parameters: object) -> Any:
        if (pause_s := self.paused_until.get(node, 0.0) - self.scheduler.now) > 0:
            await Sleep(pause_s + _WAKE_UP_S)
        try:
            return await self.run_in_thread(f"the result of {name}", partial(self.nodes[node].ctl, name, **parameters))
        except ServerFailed as error:
            raise Failure(str(error)) from None

    async def compare_nodes(self) -> str:
        for _ in range(_COMPARISON_ATTEMPTS):
            if not (difference := await self.run_in_thread("the nodes' dialogs", self._find_difference)):
                break
            await Sleep(0.2)
        return difference

    def _find_difference(self) -> str:
        calls_by_site: dict[str, set[tuple[str, int]]] = {}
        for number in filter(self.is_serving, self.layout.nodes):
            node = self.nodes[number]
            dialogs = [dialog for dialog in node.ctl("dlg_list")["Dialogs"] if dialog["state"] < 5]
            calls = {(dialog["callid"], dialog["state"]) for dialog in dialogs}
            if difference := calls ^ calls_by_site.setdefault(self.layout.sip_ip_of(number), calls):
                return f"node {number} and its peer differ in {sorted(difference)}"
            counts = node.statistics("dialog:active_dialogs", "dialog:early_dialogs")
            # As in OpenSIPS, a call counts from its first provisional response.
            listed = sum(dialog["state"] > 1 for dialog in dialogs)
            if sum(counts.values()) != listed:
                return f"node {number} lists {listed} calls, but counts {counts}"
        return ""

    def was_pushed(self, token: str) -> bool:
        return any(push["prid"] == token for push in list(self._push_service.received_pushes.queue))

    def count_dialogs(self, node: int) -> int:
        return sum(dialog["state"] < 5 for dialog in self.nodes[node].ctl("dlg_list")["Dialogs"])

    def list_errors(self) -> list[str]:
        errors = [
            f"node {number} has logged a bug:\n{x.log}" for number, x in self.nodes.items() if x.count_tracebacks()
        ]
        running = [node for number, node in self.nodes.items() if self.is_serving(number)]
        checks = (node.check_shared_table_integrity() for node in running)
        errors += [f"damaged tables: {check.stdout}{check.stderr}" for check in checks if check.returncode]
        return [*errors, *find_leftover_call_state(running)]

    def find_leftover_media(self) -> list[str]:
        """Return the sessions that the relays still have once they have had the time to delete them."""
        if wait_until(lambda: not any(relay.list_calls() for relay in self.relays.values()), 35.0, 0.5):
            return []
        return [f"stuck media session: {call!r}" for relay in self.relays.values() for call in relay.list_calls()]
