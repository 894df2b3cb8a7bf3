"""The simulated server: a worker with the policy of docs/provider.md, and the sweep that writes its CDRs."""

from __future__ import annotations

import tomllib
from collections.abc import Callable
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final
from unittest.mock import patch

import orjson

from loadtests.nodes.tutorial import service_for
from loadtests.reliability.ledger.agent import DOMAIN, PASSWORD
from loadtests.reliability.ledger.setup import build_policy
from loadtests.reliability.ledger.traffic import HIDE_TOPOLOGY_HEADER, SUBSCRIBER_PREFIX
from proxy.core.next_hop.locate import NextHop, NextHopResult, build_next_hop_addresses_without_dns
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.layout import NEXT_TIMER_CHECK_AT_S_OFFSET
from proxy.features.dialog_tracking.failover.takeover import CallSetupFailover
from proxy.features.policy_tools.services import PolicyServices
from proxy.features.spending.totals import SPENDING_TABLE
from proxy.shm.flows import FlowTable, FlowTables
from proxy.shm.little_endian import get_u32
from sipherd.testing.configured import LazyKeyValueTables, fake_worker_options
from sipherd.testing.fake_gateways import FakeGateways
from sipherd.testing.fake_users import FakeUsers
from sipherd.testing.fake_worker import START_UNIX_TIME_MS, FakeWorker
from sipherd.testing.kit_services import enable_authentication
from sipherd.testing.tables import without_descriptor
from tests.simulation.billing.sites import DEAD_IP, TRANSPORTS, Site, format_listeners
from tests.support.cluster.simulated_users import install_simulated_users
from workers.policy.policy_script import RoutingScript, load_policy
from workers.settings.sections import Config
from workers.settings.service import ServiceSettings
from workers.settings.storage import DialogSettings
from workers.timekeeper.dialog_sweep import DialogExpirySweep

ALICE, BOB, EVE = (f"{SUBSCRIBER_PREFIX}0{number}" for number in (1, 2, 3))
TRUNK_HOSTS: Final = {"north": 51, "south": 52, "box": 53}  # the last part of each IP address
CALL_LIMIT: Final = 2  # of each user, in docs/provider.md
HIDING_CALLS: Final = {"contact": "hide_topology()", "call-id": "hide_topology(call_id=True)", "b2bua": "b2bua()"}


def build_policy_source(hiding: str) -> str:
    """Return the tutorial's policy, which hides the topology of all calls unless `hiding` is empty."""
    text = build_policy().replace(f'"{HIDE_TOPOLOGY_HEADER}" in request.headers', str(bool(hiding)))
    return text.replace("hide_topology()", HIDING_CALLS.get(hiding, "hide_topology()"))


@cache
def _load_policy(directory: Path, hiding: str) -> RoutingScript:
    path = directory / f"routing_{hiding}.py"
    path.write_text(build_policy_source(hiding))
    return load_policy(path, ServiceSettings.model_validate(service_for(path.read_text())))


@cache
def _load_config() -> Config:
    text = f'[node]\ndomains = ["{DOMAIN}"]\n[auth]\nalgorithms = ["MD5"]\n[listen]\n'
    return Config.model_validate(tomllib.loads(text + "".join(map(format_listeners, TRANSPORTS))))


def trunk_name(role: str) -> str:
    """Return the host name of a trunk, which is also the only name in its certificate."""
    return f"{role}.carrier.example"


def _describe_gateway(role: str, site: Site) -> dict[str, str]:
    has_name = site.transport == "tls" or site.network in ("dns", "cloud")
    host = trunk_name(role) if has_name else site.host(TRUNK_HOSTS[role])
    member = {"uri": f"sip:{host}:{site.port}{site.uri_parameter}", "listener": Site("udp", site.network).listener}
    member |= {"our_name": site.server} if site.network == "cloud" else {}
    return member | ({"username": "trunk", "password": PASSWORD} if role == "north" else {})


def describe_gateway_sets(sites: dict[str, Site]) -> dict[str, dict[str, Any]]:
    """Return the tutorial's `[gateways]` for trunks at the given sites."""
    sets = {"carriers": ("north", "south"), "mobile": ("south",), "voicemail": ("box",)}
    return {
        name: {"order": "listed", "members": {role: _describe_gateway(role, sites[role]) for role in roles}}
        for name, roles in sets.items()
    }


class Node(FakeWorker):
    """A server whose trunks are at the given sites."""

    @patch("proxy.shm.attach._MIN_TABLE_BYTES", 2 << 20)  # allocating the tables would take most of a run's time
    def __init__(self, directory: Path, hiding: str, sites: dict[str, Site], dialogs: DialogSettings) -> None:
        for file in directory.glob("*.table"):
            file.unlink()
        self._ips_by_name = {
            trunk_name(role).encode(): [DEAD_IP.encode()] * (site.network == "dns")
            + [site.host(TRUNK_HOSTS[role]).encode()]
            for role, site in sites.items()
        }
        config = _load_config()
        super().__init__(directory, _load_policy(directory, hiding), dialogs=dialogs, **fake_worker_options(config))
        self.flows = without_descriptor(FlowTable.create(0, 0))
        self.flows.reset()
        self.cdrs: list[dict[str, Any]] = []
        self._directory, self._sites = directory, sites
        self._configure_worker()

    def restart(self) -> None:
        """Replace the worker and the sweep by new ones, which use the current dialog table and node ID."""
        for file in (self._directory / "answers.table", *self._directory.glob("table-*.table")):
            file.unlink()
        self.start_worker()
        self._configure_worker()

    def _configure_worker(self) -> None:
        config, directory, sites = _load_config(), self._directory, self._sites
        self.worker.open_connection_tables = FlowTables([self.flows])
        enable_authentication(self, FakeUsers(dict.fromkeys((ALICE, BOB, EVE), PASSWORD)), config, directory)
        install_simulated_users(self.worker)
        self.worker.features[PolicyServices].tables = LazyKeyValueTables(self.worker, directory)
        FakeGateways(describe_gateway_sets(sites), {}).install(self)
        self.sweep = _Sweep(self)
        CallSetupFailover(self.core, pid=len(self.proxy_cores)).resume_orphaned_calls()

    def resolve(self, host: bytes, port: int, transport: bytes, callback: Callable[[Any], None]) -> None:
        hop = NextHop(host, port, transport)
        callback(NextHopResult(build_next_hop_addresses_without_dns(hop, self._ips_by_name.get(host, [host]))))

    def set_time(self, seconds: float) -> None:
        """Set the clocks to the time since the start."""
        self.now = self.start_time + seconds
        self.sync_clock()

    def list_dialogs(self) -> list[tuple[bytes, bytes]]:
        """Return the key and the record of each dialog."""
        return self.dialog_table.scan(0, 1_000)[0]

    def next_sweep_time(self) -> float:
        """Return the time since the start at which the sweep has work; infinity if it has none."""
        times = [get_u32(record, NEXT_TIMER_CHECK_AT_S_OFFSET) for _, record in self.list_dialogs()]
        return min(times, default=float("inf")) - START_UNIX_TIME_MS / 1_000


class _Sweep(DialogExpirySweep):
    """The timekeeper's sweep, which calls the worker directly and appends the CDRs to a list."""

    def __init__(self, node: Node) -> None:
        context: Any = SimpleNamespace(log=node.log, heartbeat_and_yield_cpu=lambda: None, inbox_eventfds=[])
        file: Any = SimpleNamespace(open=lambda: None, has_recent_cdr=self._has_cdr, append=self._append_cdrs)
        super().__init__(context, node.bridged_calls.dialog_tracker, file)
        self._node = node
        self.spending_table = node.worker.features[PolicyServices].tables[SPENDING_TABLE]

    def _has_cdr(self, line: bytes) -> bool:
        return orjson.loads(line) in self._node.cdrs

    def _append_cdrs(self, lines: list[bytes]) -> bool:
        self._node.cdrs += map(orjson.loads, lines)
        return True

    def on_ongoing_dialog_timer(self, dialog: Dialog) -> None:
        self._node.bridged_calls.in_dialog_sender.send_due_requests_for_dialog(dialog.key)
