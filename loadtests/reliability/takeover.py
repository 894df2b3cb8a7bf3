"""Virtual IP failover with Pacemaker or keepalived, as seen by phones behind NAT.

    python -m loadtests.reliability.takeover [LAYOUT …] [--only WORD] [--calls 60] [--token 1000]

LAYOUT is one of the following (default: all):

- `address`: sipherd runs and replicates on both nodes; Pacemaker moves only the virtual IP.
- `keepalived`: like `address`, with keepalived instead of Pacemaker.
- `database`: like `address`, with one shared MariaDB on a third host.
- `service`: with the shared database, Pacemaker also moves sipherd; there is no cluster link.

--only selects the failover events whose names contain WORD. For each event a new cluster is built
in network namespaces (requires root), using the shipped resource agent and configuration files.
Requires Debian's pacemaker, crmsh, corosync, resource-agents, keepalived, nftables and
mariadb-server. Prints one JSON line per event with the longest outage, the lost calls and
registrations, and the number of CDRs written by then.

The event "link cut" ends during the split brain, in which a phone that has just registered with one
node is unknown to the other. In the layouts with a database per node, it can therefore report lost
registrations. "link back" checks that none is lost once the nodes have rejoined.

Exit status: 1 if anything was lost, 77 if namespaces are not permitted.
"""

from __future__ import annotations

import argparse
import asyncio
import compileall
import json
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

from loadtests.databases.mariadb import MariaDb
from loadtests.databases.sql_server import USER
from loadtests.machine.hosts import SimulatedHost
from loadtests.machine.namespaces import (
    EXIT_NOT_PERMITTED,
    PHONES_IP,
    PHONES_NAMESPACE,
    VIRTUAL_IP,
    NamespaceNetwork,
    NamespacesNotPermitted,
    node_static_address,
    run_ip_command,
)
from loadtests.nodes import keepalived
from loadtests.nodes.servers import DOMAIN, PROJECT_ROOT, ServerFailed
from loadtests.phones.agents import MAX_REGISTER_RETRIES, Registrant, TrafficCounters, respond_in_dialog
from loadtests.phones.failover_calls import FailoverCall, FailoverCallee, FailoverEvents
from loadtests.phones.wire import ReceivedSipMessage, SharedPhoneSocket, UacTransaction, build_request
from loadtests.reliability.ledger.audit import read_cdrs
from loadtests.results.command import build_option_parser

# -- Phones that measure how long their server is unreachable -------------------------------------
#
# One sends an OPTIONS ping every 20 ms while others register, call and ring. In the end every call
# must end as its phones intend, and every user that got a 200 must be reachable.


_CALL_KINDS: Final = ("caller", "callee", "reinvite", "unacked", "answered", "cancelled")
_SOCKETS_PER_CALL_SIDE: Final = 4
_PING_INTERVAL_S: Final = 0.02
_REGISTER_INTERVAL_S: Final = 0.1
_STABLE_TIME_TO_END_OUTAGE_S: Final = 3.0  # time without a gap after which the outage is over
WAIT_TIMEOUT_S: Final = 60.0


class _PhoneGroup:
    """The simulated phones that register and call through one virtual IP during a failover test."""

    def __init__(self, server_address: tuple[str, int], host: str, calls_under_test: int) -> None:
        self.server_address, self.host, self.call_count = server_address, host, calls_under_test
        self.traffic_counters, self.failover_events = TrafficCounters(), FailoverEvents()
        self.calls_under_test: list[FailoverCall] = []
        self.traffic_tasks: list[asyncio.Task[Any]] = []
        self.newly_registered_users: list[Registrant] = []
        self.last_response_at = self.last_outage_ended_at = time.monotonic()
        self.longest_outage_s = 0.0
        self.rejection_count_by_status: dict[int, int] = {}

    async def start_traffic(self) -> None:
        """Start the test calls and wait until each is in the state, such as ringing or answered, in
        which it is to undergo the failover. Then start sending OPTIONS pings and registering new
        users.
        """
        open_socket = lambda: SharedPhoneSocket.open(self.server_address, self.host)  # noqa: E731
        rng = random.Random(7)
        callers = [await open_socket() for _ in range(_SOCKETS_PER_CALL_SIDE)]
        phones = [
            FailoverCallee(await open_socket(), self.traffic_counters, rng, self.failover_events)
            for _ in range(_SOCKETS_PER_CALL_SIDE)
        ]
        users = [Registrant(f"callee{n}", phone.phone_socket, self.traffic_counters) for n, phone in enumerate(phones)]
        await asyncio.gather(*(user.register(3600) for user in users))
        for number in range(self.call_count):
            socket_index, kind = (number % _SOCKETS_PER_CALL_SIDE, _CALL_KINDS[number % len(_CALL_KINDS)])
            call = FailoverCall(callers[socket_index], users[socket_index].user, kind, phones[socket_index])
            self.calls_under_test.append(call)
            self.traffic_tasks.append(asyncio.ensure_future(call.run()))
            await asyncio.sleep(0.02)
        await asyncio.wait_for(
            asyncio.gather(*(call.ready_for_failover.wait() for call in self.calls_under_test)), WAIT_TIMEOUT_S
        )
        self.traffic_tasks += [
            asyncio.ensure_future(self.keep_pinging(await open_socket())),
            asyncio.ensure_future(self._register_new_users(await open_socket())),
        ]
        await asyncio.sleep(1.0)
        self.reset_measurements()

    def reset_measurements(self) -> None:
        """Discard the longest outage and the counts of rejected requests recorded so far, to start
        a new measurement.
        """
        self.longest_outage_s, self.last_response_at, self.rejection_count_by_status = (0.0, time.monotonic(), {})
        self.last_outage_ended_at = self.last_response_at

    async def keep_pinging(self, phone_socket: SharedPhoneSocket) -> None:
        """Send OPTIONS pings continuously."""
        phone_socket.default_handler = self._on_probe_response
        for number in range(1_000_000):
            phone_socket.send_options_ping(f"p{number}")
            await asyncio.sleep(_PING_INTERVAL_S)

    def _on_probe_response(self, response: ReceivedSipMessage) -> None:
        if response.status != 200:
            self.rejection_count_by_status[response.status] = self.rejection_count_by_status.get(response.status, 0) + 1
            return
        now = time.monotonic()
        gap, self.last_response_at = now - self.last_response_at, now
        self.longest_outage_s = max(self.longest_outage_s, gap)
        if gap > 0.3:
            self.last_outage_ended_at = now

    async def _register_new_users(self, phone_socket: SharedPhoneSocket) -> None:
        """Register new users continuously."""
        phone_socket.default_handler = partial(respond_in_dialog, phone_socket, is_call_active=True)
        pending = set()
        for number in range(1_000_000):
            if self.failover_events.virtual_ip_moved.is_set():
                break
            registrant = Registrant(f"new{number}", phone_socket, self.traffic_counters)
            self.newly_registered_users.append(registrant)
            pending.add(asyncio.ensure_future(registrant.register(3600)))
            await asyncio.sleep(_REGISTER_INTERVAL_S)
        await asyncio.gather(*pending)

    async def finish_and_report(self) -> dict[str, Any]:
        """Wait until the service has recovered, end all calls, and return the results.

        To detect lost registrations, a MESSAGE is sent to each user who registered during the test.
        """
        started_at = time.monotonic()
        while time.monotonic() < started_at + WAIT_TIMEOUT_S:
            now = time.monotonic()
            if (
                now - max(self.last_outage_ended_at, started_at) > _STABLE_TIME_TO_END_OUTAGE_S
                and now - self.last_response_at < 0.3
            ):
                break
            await asyncio.sleep(0.05)
        outage_s = max(self.longest_outage_s, time.monotonic() - self.last_response_at)
        self.failover_events.node_about_to_fail.set()
        self.failover_events.virtual_ip_moved.set()
        await asyncio.sleep(1.0)
        self.failover_events.hang_up_allowed.set()
        ping_task, register_task = self.traffic_tasks[-2:]
        await asyncio.wait([*self.traffic_tasks[:-2], register_task], timeout=70)
        ping_task.cancel()
        registered = [user for user in self.newly_registered_users if user.has_binding]
        phone_socket = await SharedPhoneSocket.open(self.server_address, self.host)
        reached = await asyncio.gather(*(self.is_reachable(phone_socket, user.user) for user in registered))
        return {
            "silence_s": round(outage_s, 2),
            "calls": self.call_count,
            "calls_lost": self.call_count
            - self.traffic_counters.answered_call_count
            - self.traffic_counters.cancelled_call_count,
            "registrations": len(registered),
            "registrations_lost": reached.count(False),
            "refused": self.rejection_count_by_status,
            "failures": self.traffic_counters.failures[:5],
        }

    async def is_reachable(self, phone_socket: SharedPhoneSocket, user: str) -> bool:
        """Return True if a MESSAGE reaches a registered user, retrying after 503."""
        uri, from_header = f"sip:{user}@{DOMAIN}", f"<sip:probe@{DOMAIN}>;tag=m"
        for attempt in range(MAX_REGISTER_RETRIES):
            text = build_request(phone_socket, "MESSAGE", uri, f"m{attempt}-{user}", 1, from_header, f"<{uri}>")
            response = await UacTransaction(phone_socket, text).send_and_await_final(8.0)
            if response is None or response.status != 503:
                return response is not None and response.status == 200
            await asyncio.sleep(float(response.get("retry-after") or 1))
        return False


# -- the run --------------------------------------------------------------------------------------


BEHIND_NAT_NAMESPACE: Final = "home"
BEHIND_NAT_PHONE_IP, NAT_ROUTER_IP = "10.99.0.2", "10.99.0.1"
_KEEPALIVED_SETUP_NAME: Final = "keepalived"
_HA_SETUP_NAMES: Final = ("address", _KEEPALIVED_SETUP_NAME, "database", "service")
_HA_SETUPS_WITHOUT_DATABASE: Final = ("address", _KEEPALIVED_SETUP_NAME)
_NODE_CONFIG_TOML: Final = """
[node]
id = {number}
domains = ["{domain}"]
secret = "the two nodes of this test share it"
runtime_dir = "var"
[listen]
udp = ["{virtual}:5060"]
[location]
capacity = 10_000
[dialog]
enabled = true
capacity = 1_000
cdr_file = "cdr.jsonl"
"""
_CLUSTER_CONFIG_TOML: Final = """
[cluster]
bind = "tcp://{own}:5555"
peers = {{ {other_number} = "tcp://{other}:5555" }}
tags = {{ vip = {{ address = "{virtual}" }} }}
insecure = true
seed = true
seed_fallback_interval = 1
"""
_SHARED_DATABASE_CONFIG_TOML: Final = """db_mode = "realtime"
[storage]
urls = ["{database}"]
mode = "single-instance-sql-write-through"
"""
# With two nodes, `consensus` may be shorter than `token`; see corosync.conf(5).
_COROSYNC_CONFIG: Final = """
totem {{
  version: 2
  cluster_name: takeover
  token: {token}
  consensus: {consensus}
  crypto_cipher: none
  crypto_hash: none
}}
system {{
  move_to_root_cgroup: no
}}
logging {{
  to_logfile: yes
  logfile: /var/log/corosync/corosync.log
  to_syslog: no
}}
quorum {{
  provider: corosync_votequorum
  two_node: 1
}}
nodelist {{
  node {{
    name: node1
    nodeid: 1
    ring0_addr: {first}
  }}
  node {{
    name: node2
    nodeid: 2
    ring0_addr: {second}
  }}
}}
"""
# Both nodes boot together, so neither needs the default 20 s wait for its peer.
_PACEMAKER_BOOT_SCRIPT: Final = """
cat >/var/lib/pacemaker/cib/cib.xml <<'END'
<cib admin_epoch="0" epoch="1" num_updates="0" validate-with="pacemaker-3.0">
  <configuration>
    <crm_config><cluster_property_set id="cib-bootstrap-options">
      <nvpair id="dc-deadtime" name="dc-deadtime" value="2s"/>
    </cluster_property_set></crm_config>
    <nodes/><resources/><constraints/>
  </configuration>
  <status/>
</cib>
END
chown hacluster:haclient /var/lib/pacemaker/cib/cib.xml
chmod 600 /var/lib/pacemaker/cib/cib.xml
corosync -f &
until corosync-cfgtool -s >/dev/null; do sleep 0.1; done
pacemakerd >/dev/null &
"""
_SHIPPED_CONFIG_DIR: Final = PROJECT_ROOT / "conf" / "failover"


class HighAvailabilityPair:
    """Two simulated hosts that run sipherd and share a virtual IP, managed by Pacemaker or
    keepalived as `ha_setup_name` selects.
    """

    def __init__(self, ha_setup_name: str, network: NamespaceNetwork, directory: Path, args: Any, database: str):
        self.ha_setup_name, self.network, self.args = ha_setup_name, network, args
        # `pacemaker_moves_sipherd`: Pacemaker moves sipherd itself
        self.pacemaker_moves_sipherd, self.has_database = ha_setup_name == "service", bool(database)
        self.uses_keepalived = ha_setup_name == _KEEPALIVED_SETUP_NAME
        services = (
            keepalived.build_boot_script(sipherd_binary_path()) if self.uses_keepalived else _PACEMAKER_BOOT_SCRIPT
        )
        self.hosts = {
            node_number: SimulatedHost(network, node_number, directory, services) for node_number in network.nodes
        }
        for node_number, host in self.hosts.items():
            peer_id = 3 - node_number
            text = (
                _NODE_CONFIG_TOML
                + (_SHARED_DATABASE_CONFIG_TOML if database else "")
                + ("" if self.pacemaker_moves_sipherd else _CLUSTER_CONFIG_TOML)
            )
            substitutions = {
                "number": node_number,
                "other_number": peer_id,
                "own": node_static_address(node_number),
                "other": node_static_address(peer_id),
                "virtual": VIRTUAL_IP,
                "domain": DOMAIN,
                "database": database,
            }
            (host.disk_dir / "sipherd.toml").write_text(text.format(**substitutions))
            (host.disk_dir / "keepalived.conf").write_text(keepalived.build_keepalived_config())
            corosync_dir = host.disk_dir / "etc" / "corosync"
            corosync_dir.mkdir(parents=True)
            (corosync_dir / "corosync.conf").write_text(
                _COROSYNC_CONFIG.format(
                    token=args.token,
                    consensus=max(150, args.token // 4),
                    first=node_static_address(1),
                    second=node_static_address(2),
                )
            )

    def start(self) -> None:
        """Boot both hosts and wait until the service is up."""
        for host in self.hosts.values():
            host.start()
        if self.uses_keepalived:
            self.wait_for_condition(240, self.is_serving, "one holder of the virtual IP, and a healthy sipherd")
            return
        self.wait_for_condition(90, lambda: "Online: [ node1 node2 ]" in self.status(), "both nodes online")
        first = self.hosts[1]
        # Mount each node's own directory at the same path.
        for host in self.hosts.values():
            host.run("mkdir", "-p", "/run/sipherd", raise_on_failure=True)
            host.run("mount", "--bind", str(host.disk_dir), "/run/sipherd", raise_on_failure=True)
        if self.has_database:
            file = "/run/sipherd/sipherd.toml"
            first.run(str(sipherd_binary_path()), "db", "create", "-c", file, raise_on_failure=True)
        (first.disk_dir / "crm").write_text(_build_pacemaker_crm_config(self.pacemaker_moves_sipherd))
        first.run("crm", "-F", "configure", "load", "replace", "/run/sipherd/crm", raise_on_failure=True)
        self.wait_for_condition(240, self.is_serving, "one holder of the virtual IP, and a healthy sipherd")

    def status(self) -> str:
        if self.uses_keepalived:
            return "\n".join(map(self.health, self.hosts))
        return self.hosts[1].run("crm_mon", "-1")

    def wait_for_condition(self, seconds: float, condition: Callable[[], bool], description: str) -> None:
        deadline = time.monotonic() + seconds
        while not condition():
            if time.monotonic() > deadline:
                raise ServerFailed(f"after {seconds:.0f} s still waiting for: {description}\n{self.status()}")
            time.sleep(0.3)

    def virtual_ip_holders(self) -> list[int]:
        """Return the nodes that hold the virtual IP."""
        return [
            node_number
            for node_number, host in self.hosts.items()
            if host.process is not None
            and host.process.poll() is None
            and f" {VIRTUAL_IP}/" in host.run("ip", "-4", "-o", "addr", "show", "dev", "eth0")
        ]

    def health(self, node_number: int) -> str:
        """Return the output of `sipherd health` on a node."""
        command = [str(sipherd_binary_path()), "health", "-c", "/run/sipherd/sipherd.toml"]
        return self.hosts[node_number].run(*command).strip()

    def is_serving(self) -> bool:
        holders = self.virtual_ip_holders()
        serving_nodes = holders if self.pacemaker_moves_sipherd else self.hosts
        return len(holders) == 1 and all(self.health(node_number) == "serving" for node_number in serving_nodes)

    def signal(self, node_number: int, name: str) -> None:
        """Send the signal `name`, such as "KILL", to all sipherd processes on a node."""
        self.hosts[node_number].run("pkill", f"-{name}", "-f", "^sipherd: ")

    def stop(self) -> None:
        for host in self.hosts.values():
            host.cut_power()


def _build_pacemaker_crm_config(moves_sipherd: bool) -> str:
    """Return the Pacemaker resource configuration that ships with sipherd, with this test's virtual
    IP, paths and longer timeouts.

    With `moves_sipherd`, Pacemaker moves the sipherd service as well as the virtual IP.
    """
    text = (_SHIPPED_CONFIG_DIR / ("pacemaker-moving.crm" if moves_sipherd else "pacemaker.crm")).read_text()
    server = f"params binary={sipherd_binary_path()} config=/run/sipherd/sipherd.toml user=root log=/run/sipherd/log"
    for shipped, replacement in (
        ("ip=10.0.0.10 cidr_netmask=24", f"ip={VIRTUAL_IP} cidr_netmask=24 nic=eth0"),
        ("ocf:sipherd:sipherd", f"ocf:sipherd:sipherd {server}"),
        ("start timeout=60s op stop timeout=20s", "start timeout=180s op stop timeout=60s"),
        ("interval=10s timeout=10s", "interval=10s timeout=30s"),
    ):
        assert shipped in text, shipped
        text = text.replace(shipped, replacement)
    return text


def sipherd_binary_path() -> Path:
    """Return the path of the `sipherd` command in the current Python installation."""
    return Path(sys.executable).parent / "sipherd"


def move_virtual_ip(pair: HighAvailabilityPair, active_node: int) -> None:
    command = [str(sipherd_binary_path()), "ctl", "-c", "/run/sipherd/sipherd.toml", "cluster_hand_over"]
    if pair.pacemaker_moves_sipherd:
        command = ["crm_resource", "--move", "--resource", "vip", "--node", f"node{3 - active_node}"]
    pair.hosts[active_node].run(*command, raise_on_failure=True)


def _put_node_on_standby(pair: HighAvailabilityPair, active_node: int) -> None:
    pair.hosts[active_node].run("crm_standby", "-N", f"node{active_node}", "-v", "on", raise_on_failure=True)


def _kill_active_server(pair: HighAvailabilityPair, active_node: int) -> None:
    pair.signal(active_node, "KILL")


def _kill_both_servers(pair: HighAvailabilityPair, active_node: int) -> None:
    pair.signal(3 - active_node, "KILL")
    _kill_active_server(pair, active_node)


def _freeze_active_server(pair: HighAvailabilityPair, active_node: int) -> None:
    pair.signal(active_node, "STOP")


def _break_config_and_kill(pair: HighAvailabilityPair, active_node: int) -> None:
    file = pair.hosts[active_node].disk_dir / "sipherd.toml"
    file.write_text("nonsense\n" + file.read_text())
    pair.signal(active_node, "KILL")


def cut_power(pair: HighAvailabilityPair, active_node: int) -> None:
    pair.hosts[active_node].cut_power()


def _partition_nodes(pair: HighAvailabilityPair, active_node: int) -> None:
    for host in pair.hosts.values():
        host.set_isolated_from_peers(True)


def _restore_link(pair: HighAvailabilityPair, active_node: int) -> None:
    for host in pair.hosts.values():
        host.set_isolated_from_peers(False)


_FAILOVER_EVENTS: Final[dict[str, Callable[[HighAvailabilityPair, int], None]]] = {
    "planned move": move_virtual_ip,
    "standby": _put_node_on_standby,
    "killed": _kill_active_server,
    "both killed": _kill_both_servers,
    "frozen": _freeze_active_server,
    "cannot start": _break_config_and_kill,
    "power cut": cut_power,
    "link cut": _partition_nodes,
    "link back": _restore_link,
}
_PACEMAKER_ONLY_FAILOVER_EVENTS: Final = ("standby",)
_CDR_DELAY_S: Final = 8.0
_SPLIT_BRAIN_DURATION_S: Final = 10.0


async def _run_event_and_observe_phones(pair: HighAvailabilityPair, event: str, call_count: int) -> dict[str, Any]:
    """Trigger one failover event, such as a crash or power loss, during calls and registrations,
    and return the effects on the phones.
    """
    phones = _PhoneGroup((VIRTUAL_IP, 5060), BEHIND_NAT_PHONE_IP, call_count)
    await phones.start_traffic()
    (active_node,) = await asyncio.to_thread(pair.virtual_ip_holders)
    if event == "link back":
        await asyncio.to_thread(_partition_nodes, pair, active_node)
        await asyncio.sleep(_SPLIT_BRAIN_DURATION_S)
        phones.reset_measurements()
    health = {
        f"health_{node_number}": await asyncio.to_thread(pair.health, node_number)
        for node_number in pair.hosts
        if event == "link back"
    }
    await asyncio.to_thread(_FAILOVER_EVENTS[event], pair, active_node)
    await asyncio.sleep(2.0)
    report = await phones.finish_and_report()
    await asyncio.sleep(_CDR_DELAY_S)
    report["cdrs"] = len(read_cdrs(host.disk_dir / "cdr.jsonl" for host in pair.hosts.values()))
    holders_after = await asyncio.to_thread(pair.virtual_ip_holders)
    return {"layout": pair.ha_setup_name, "event": event, **report, "from": active_node, "to": holders_after, **health}


@contextmanager
def create_nat_network(network: NamespaceNetwork) -> Iterator[None]:
    """Create a home network namespace behind a NAT router in the phones' namespace."""
    home_namespace = network.namespace_name(BEHIND_NAT_NAMESPACE)
    run_ip_command("netns", "add", home_namespace)
    try:
        network.run_ip_command(
            PHONES_NAMESPACE, "link", "add", "home", "type", "veth", "peer", "name", "eth0", "netns", home_namespace
        )
        network.run_ip_command(PHONES_NAMESPACE, "addr", "add", f"{NAT_ROUTER_IP}/24", "dev", "home")
        network.run_ip_command(PHONES_NAMESPACE, "link", "set", "home", "up")
        for arguments in (
            ("link", "set", "lo", "up"),
            ("addr", "add", f"{BEHIND_NAT_PHONE_IP}/24", "dev", "eth0"),
            ("link", "set", "eth0", "up"),
            ("route", "add", "default", "via", NAT_ROUTER_IP),
        ):
            network.run_ip_command(BEHIND_NAT_NAMESPACE, *arguments)
        rules = (
            "table ip nat { chain out { type nat hook postrouting priority srcnat; "
            f"ip saddr {BEHIND_NAT_PHONE_IP} masquerade; }}; }}"
        )
        _run_in_namespace(network, PHONES_NAMESPACE, "sysctl", "-qw", "net.ipv4.ip_forward=1")
        _run_in_namespace(network, PHONES_NAMESPACE, "nft", rules)
        yield
    finally:
        run_ip_command("netns", "del", home_namespace)


def _run_in_namespace(network: NamespaceNetwork, namespace: str, *argv: str) -> None:
    """Run a command in a network namespace."""
    subprocess.run(network.command_in_namespace(namespace, argv), check=True)


@contextmanager
def run_database_if_needed(network: NamespaceNetwork, directory: Path, ha_setup_name: str) -> Iterator[str]:
    """Run MariaDB in the phones' network namespace if the high availability set-up `ha_setup_name`
    uses a database. Yield its URL, or "" if none is needed.
    """
    if ha_setup_name in _HA_SETUPS_WITHOUT_DATABASE:
        yield ""
        return
    path = directory / "db"
    path.mkdir()
    with network.enter_namespace(PHONES_NAMESPACE):
        server = MariaDb(path, "--bind-address=0.0.0.0")
        server.start()
    try:
        server.execute_sql(f"CREATE USER '{USER}'@'%' IDENTIFIED BY 'lab'; GRANT ALL ON *.* TO '{USER}'@'%';")
        server.execute_sql("CREATE DATABASE sipherd CHARACTER SET utf8mb4")
        yield f"mysql://{USER}:lab@{PHONES_IP}:{server.port}/sipherd"
    finally:
        server.stop()


def _run_failover_event(layout: str, event: str, args: argparse.Namespace) -> dict[str, Any]:
    """Start a new pair of servers in the high availability set-up `layout`, and trigger one
    failover event such as a crash. Return what the phones observed.
    """
    with tempfile.TemporaryDirectory(prefix="takeover-") as name, NamespaceNetwork() as network:
        directory = Path(name)
        directory.chmod(0o755)
        with create_nat_network(network), run_database_if_needed(network, directory, layout) as url:
            pair = HighAvailabilityPair(layout, network, directory, args, url)
            try:
                pair.start()
                with network.enter_namespace(BEHIND_NAT_NAMESPACE):
                    return asyncio.run(_run_event_and_observe_phones(pair, event, args.calls))
            finally:
                if args.keep:
                    with suppress(KeyboardInterrupt):
                        input(f"{directory} is kept until you press Enter. ")
                pair.stop()


def main() -> int:
    parser = build_option_parser(
        __doc__,
        only=("", f"only the events that contain this word: {', '.join(_FAILOVER_EVENTS)}"),
        calls=60,
        token=(1_000, "Corosync's token timeout in milliseconds"),
    )
    parser.add_argument("layouts", nargs="*", metavar="LAYOUT", help=", ".join(_HA_SETUP_NAMES))
    parser.add_argument("--keep", action="store_true", help="wait for Enter before cleaning up")
    args = parser.parse_args()
    for package in ("proxy", "workers"):  # as pip does; otherwise each start would compile them
        compileall.compile_dir(PROJECT_ROOT / package, quiet=1)
    failed_count = 0
    for layout in args.layouts or _HA_SETUP_NAMES:
        for event in _FAILOVER_EVENTS:
            if args.only not in event or (
                layout == _KEEPALIVED_SETUP_NAME and event in _PACEMAKER_ONLY_FAILOVER_EVENTS
            ):
                continue
            try:
                report = _run_failover_event(layout, event, args)
            except NamespacesNotPermitted as error:
                print(error, file=sys.stderr)
                return EXIT_NOT_PERMITTED
            print(json.dumps(report), flush=True)
            failed_count += report["calls_lost"] + report["registrations_lost"]
    return 1 if failed_count else 0


if __name__ == "__main__":
    sys.exit(main())
