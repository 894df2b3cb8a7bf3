"""Test two sites with two nodes each. A phone's NAT admits only the site where it registered.

    python -m loadtests.reliability.sites [--phones 12] [--interval 10]

Each pair has a virtual IP managed by keepalived. The phones call each other within and across
sites. Each call must ring once, be challenged once, count at both sites and leave one CDR. A call
over the customer's limit must be rejected at both sites.

Then the first site's servers lose power one after the other, and its phones register elsewhere at
their next refresh, every --interval seconds. The second site's phones keep pinging and calling, and
report any disruption. Runs in network namespaces (requires root) and needs the same packages as
`takeover`.

Exit status: 1 if a check fails, 77 if namespaces are not permitted.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import random
import sqlite3
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from itertools import cycle
from pathlib import Path
from shutil import copy
from typing import Any, Final

from loadtests.machine.hosts import SimulatedHost
from loadtests.machine.namespaces import NamespaceNetwork, node_static_address
from loadtests.nodes import keepalived
from loadtests.nodes.servers import DOMAIN, ServerFailed, wait_until
from loadtests.phones.agents import Callee, IncomingCall, OutgoingCall, Registrant, TrafficCounters
from loadtests.phones.credentials import Credentials
from loadtests.phones.wire import SharedPhoneSocket
from loadtests.reliability.takeover import (
    BEHIND_NAT_NAMESPACE,
    BEHIND_NAT_PHONE_IP,
    create_nat_network,
    sipherd_binary_path,
)
from loadtests.results.command import build_option_parser, run_load_test_and_print_report
from workers.storage.setup import create_tables

# -- Authenticating phones that know the addresses of two sites -----------------------------------
#
# They register at one site and switch to the other if it does not respond. Their NAT admits only
# addresses that they have sent to, so a call must come from the site where they registered.


PASSWORD = "not-a-secret"
REGISTER_RESPONSE_TIMEOUT_S = 2.0  # timeout before switching sites


class CustomerPhone(Callee):
    """A customer's phone, which answers every call at once."""

    def __init__(self, user: str, phone_socket: SharedPhoneSocket, site_failover_cycle: list[tuple[str, int]]) -> None:
        super().__init__(phone_socket, TrafficCounters(), random.Random())
        self.user, self.site_failover_cycle = user, cycle(site_failover_cycle)
        self.registration_client = Registrant(
            user, phone_socket, self.counters, credentials=Credentials(user, PASSWORD)
        )
        self.invite_credentials = Credentials(user, PASSWORD)  # for INVITEs
        self.challenged_call_count = 0  # outgoing calls that were challenged
        self.registered_at = 0.0
        phone_socket.server = next(self.site_failover_cycle)

    async def answer_or_reject(self, call: IncomingCall) -> None:
        await self.send_final_response(call)

    async def register(self) -> bool:
        """Register once with digest authentication; return True on 200."""
        response = await self.registration_client.send_register(600, REGISTER_RESPONSE_TIMEOUT_S)
        if response is None or response.status != 200:
            return False
        self.registered_at = time.monotonic()
        return True

    async def stay_registered(self, interval: float) -> None:
        """Refresh the registration every `interval` seconds. If a REGISTER fails, switch to the other site."""
        while True:
            if await self.register():
                await asyncio.sleep(interval)
            else:
                self.phone_socket.server = next(self.site_failover_cycle)
                self.registration_client.restart()

    async def call(self, user: str) -> tuple[int, OutgoingCall]:
        """Call a user and return the final status (0 on timeout) and the call."""
        call = OutgoingCall(self.phone_socket, user, "call", self.counters, self.rng, self.invite_credentials)
        status = await call.connect()
        self.challenged_call_count += call.dialog.cseq > 1
        return status, call


# -- the run --------------------------------------------------------------------------------------


_SITE_VIRTUAL_IPS: Final = ("10.77.0.10", "10.77.0.20")  # virtual IPs of the sites
_NODES_BY_SITE: Final = ((1, 2), (3, 4))
_FAULT_FREE_BASELINE_S: Final = 5.0  # duration of the baseline measurement without faults
POLICY: Final = """
from proxy.routing.request import Request


async def on_request(request: Request) -> None:
    if request.method == "OPTIONS":
        request.reply(200)
    elif request.in_dialog:
        request.relay()
    elif await request.authorize() is None:
        return
    elif request.method == "REGISTER":
        request.save()
    elif not request.create_dialog() or not request.join_profile("customer", "acme", limit=LIMIT):
        request.reply(486, "Too many calls")
    elif targets := request.lookup():
        request.relay(targets)
    else:
        request.reply(480)
"""
SETTINGS: Final = """
[node]
id = {number}
domains = ["{domain}"]
secret = "the four nodes of this test share it"
runtime_dir = "var"
[listen]
udp = ["{virtual}:5060"]
[workers]
udp = 1
[location]
capacity = 1_000
[routing]
script = "policy.py"
[storage]
urls = ["sqlite:///users.db"]
[auth]
enabled = true
calculate_ha1 = true
[dialog]
enabled = true
capacity = 1_000
profiles = ["customer"]
delete_delay = 1
cdr_file = "cdr.jsonl"
sharing_tag = "vip"
[cluster]
id = {site}
bind = "tcp://{own}:5555"
peers = {{ {partner} }}
tags = {{ vip = {{ address = "{virtual}" }} }}
insecure = true
seed = true
seed_fallback_interval = 1
[[cluster.further]]
id = 3
contents = ["location", "profiles", "limits", "destinations"]
homes = {{ "{first}:5060" = [1, 2], "{second}:5060" = [3, 4] }}
peers = {{ {others} }}
seed = true
"""


class TwoSiteDeployment:
    """A deployment of two sites, each with a pair of simulated hosts that share a virtual IP."""

    def __init__(self, network: NamespaceNetwork, directory: Path, limit: int, users: list[str]) -> None:
        path = directory / "users.db"
        create_tables(f"sqlite:///{path}")
        with closing(sqlite3.connect(path)) as database, database:
            database.executemany(
                "INSERT INTO subscriber (username, domain, password) VALUES (?, ?, ?)",
                [(user, DOMAIN, PASSWORD) for user in users],
            )
        self.hosts: dict[int, SimulatedHost] = {}
        for site, numbers in enumerate(_NODES_BY_SITE):
            for node_number in numbers:
                host = SimulatedHost(
                    network, node_number, directory, keepalived.build_boot_script(sipherd_binary_path())
                )
                self.hosts[node_number] = host
                host.disk_dir.joinpath("sipherd.toml").write_text(_build_node_config(site, node_number))
                host.disk_dir.joinpath("policy.py").write_text(POLICY.replace("LIMIT", str(limit)))
                text = keepalived.build_keepalived_config(virtual_ip=_SITE_VIRTUAL_IPS[site], router=site + 1)
                host.disk_dir.joinpath("keepalived.conf").write_text(text)
                copy(path, host.disk_dir)

    def start(self) -> None:
        """Boot all hosts and wait until both sites are serving."""
        for host in self.hosts.values():
            host.start()
        if not wait_until(self._are_serving, 240.0, 0.5):
            health = {node_number: self._run_sipherd_command(node_number, "health") for node_number in self.hosts}
            raise ServerFailed(f"the sites do not come up: {health}")

    def _are_serving(self) -> bool:
        return all(self._run_sipherd_command(node_number, "health") == "serving" for node_number in self.hosts) and all(
            self.virtual_ip_holder(site) for site in range(len(_NODES_BY_SITE))
        )

    def virtual_ip_holder(self, site: int) -> int:
        """Return the node that holds a site's virtual IP, or 0 if none does."""
        for node_number in _NODES_BY_SITE[site]:
            output = self.hosts[node_number].run("ip", "-4", "-o", "addr", "show", "dev", "eth0")
            if f" {_SITE_VIRTUAL_IPS[site]}/" in output:
                return node_number
        return 0

    def _run_sipherd_command(self, node_number: int, command: str, *arguments: str) -> str:
        """Run a `sipherd` command on a node and return its output."""
        arguments = (str(sipherd_binary_path()), command, "-c", "/run/sipherd/sipherd.toml", *arguments)
        return self.hosts[node_number].run(*arguments).strip()

    def has_registered_users(self, node_number: int, phones: int) -> bool:
        """Return True if a node has exactly `phones` registered users."""
        statistics = json.loads(self._run_sipherd_command(node_number, "ctl", "get_statistics", "registered_users"))
        return int(statistics["usrloc:registered_users"]) == phones

    def calls_per_node(self) -> list[int]:
        """Return the number of the test customer's active calls, as counted by each node's dialog profile."""
        command = ("profile_get_size", "profile=customer", "value=acme")
        return [
            int(json.loads(self._run_sipherd_command(node_number, "ctl", *command))["Profile"]["count"])
            for node_number in self.hosts
        ]

    def cdr_counts_by_call_id(self) -> Counter[str]:
        """Return the number of CDRs for each Call-ID."""
        counts: Counter[str] = Counter()
        for host in self.hosts.values():
            path = host.disk_dir / "cdr.jsonl"
            if path.exists():
                counts.update(json.loads(row)["call_id"] for row in path.read_text().splitlines())
        return counts

    def stop(self) -> None:
        for host in self.hosts.values():
            host.cut_power()


def _build_node_config(site: int, node_number: int) -> str:
    """Return the configuration of a node."""

    def links(numbers: Iterator[int]) -> str:
        return ", ".join(f'{item} = "tcp://{node_static_address(item)}:5555"' for item in numbers)

    return SETTINGS.format(
        number=node_number,
        domain=DOMAIN,
        site=site + 1,
        own=node_static_address(node_number),
        virtual=_SITE_VIRTUAL_IPS[site],
        first=_SITE_VIRTUAL_IPS[0],
        second=_SITE_VIRTUAL_IPS[1],
        partner=links(item for item in _NODES_BY_SITE[site] if item != node_number),
        others=links(item for pair in _NODES_BY_SITE for item in pair if item != node_number),
    )


class _SiteMonitor:
    """Monitors the second site with continuous OPTIONS pings and calls."""

    def __init__(self, phones: list[CustomerPhone]) -> None:
        self.phones = phones
        self.reset_measurements()

    def reset_measurements(self) -> None:
        """Discard the ping and call statistics collected so far, to start a new phase of the test."""
        self.longest_gap_s = self.slowest_answer_s = 0.0
        self.calls = self.lost_calls = 0
        self.last_response_at = time.monotonic()

    def results(self) -> dict[str, Any]:
        """Return the measurements at the second site since the last reset.

        They are the longest gap between ping responses, the numbers of calls and of failed calls,
        and the longest call set-up time.
        """
        return {
            "silence_s": round(self.longest_gap_s, 2),
            "calls": self.calls,
            "calls_lost": self.lost_calls,
            "slowest_answer_s": round(self.slowest_answer_s, 2),
        }

    async def keep_pinging(self, phone_socket: SharedPhoneSocket) -> None:
        """Send 20 OPTIONS pings per second and record the longest gap between responses."""
        phone_socket.default_handler = self._on_ping_response
        self.last_response_at = time.monotonic()
        for number in range(1_000_000):
            phone_socket.send_options_ping(f"p{number}")
            await asyncio.sleep(0.05)
            self.longest_gap_s = max(self.longest_gap_s, time.monotonic() - self.last_response_at)

    def _on_ping_response(self, _: object) -> None:
        self.last_response_at = time.monotonic()

    async def keep_calling(self) -> None:
        """Make calls one after the other and count the failures."""
        for number in range(1_000_000):
            caller, callee = (self.phones[(number + n) % len(self.phones)] for n in range(2))
            started_at = time.monotonic()
            status, call = await caller.call(callee.user)
            self.slowest_answer_s = max(self.slowest_answer_s, time.monotonic() - started_at)
            self.calls += 1
            self.lost_calls += status != 200 or await call.send_request("BYE") != 200
            await asyncio.sleep(0.05)


async def _call_across_sites(sites: TwoSiteDeployment, phones: list[CustomerPhone]) -> dict[str, Any]:
    """Make as many concurrent calls within and between the two sites as the customer's limit
    allows, and check that every node counts all of them.
    """
    expected = len(phones)
    pairs = [(phones[n], phones[(n + 1 + n % 3) % expected]) for n in range(expected)]
    results = await asyncio.gather(*(caller.call(callee.user) for caller, callee in pairs))
    up_count = [status == 200 for status, _ in results].count(True)
    are_all_counted = lambda: sites.calls_per_node() == [expected] * len(sites.hosts)  # noqa: E731
    await asyncio.to_thread(wait_until, are_all_counted, 10.0, 0.2)
    sizes = await asyncio.to_thread(sites.calls_per_node)
    challenged_once = [phone.challenged_call_count for phone in phones].count(1)
    over_limit_statuses = [(await phone.call(phones[0].user))[0] for phone in (phones[0], phones[-1])]
    bye_statuses = await asyncio.gather(*(call.send_request("BYE") for _, call in results))
    ids = [call.call_id for _, call in results]
    have_one_cdr = lambda: [sites.cdr_counts_by_call_id()[call_id] for call_id in ids].count(1)  # noqa: E731
    await asyncio.to_thread(wait_until, lambda: have_one_cdr() == expected, 20.0, 0.2)
    await asyncio.sleep(2.0)  # give duplicates time to appear
    rang_once = [
        call_id in callee.calls and not callee.counters.merged_request_count
        for (_, callee), call_id in zip(pairs, ids, strict=True)
    ]
    return {
        "calls": expected,
        "up": up_count,
        "ended": bye_statuses.count(200),
        "rang_once": sum(rang_once),
        "asked_once": challenged_once,
        "counted_at_each_node": sizes,
        "over_the_limit": over_limit_statuses,
        "recorded_once": have_one_cdr(),
    }


async def _power_off_first_site(
    sites: TwoSiteDeployment, phones: list[CustomerPhone], args: argparse.Namespace
) -> dict[str, Any]:
    """Power off the servers of the first site one after the other, and return the effects on the
    phones of both sites.
    """
    first_site_phones, second_site_phones = phones[::2], phones[1::2]
    refresh_tasks = [asyncio.ensure_future(phone.stay_registered(args.interval)) for phone in phones]
    caller, *customer_phones = second_site_phones
    monitor = _SiteMonitor(customer_phones)
    phone_socket = await SharedPhoneSocket.open((_SITE_VIRTUAL_IPS[1], 5060), BEHIND_NAT_PHONE_IP)
    refresh_tasks += [
        asyncio.ensure_future(monitor.keep_pinging(phone_socket)),
        asyncio.ensure_future(monitor.keep_calling()),
    ]
    holder = await asyncio.to_thread(sites.virtual_ip_holder, 0)
    await asyncio.sleep(_FAULT_FREE_BASELINE_S)
    report = {"other_site_before": monitor.results()}
    monitor.reset_measurements()
    for scope, node_number in (("server", holder), ("site", sum(_NODES_BY_SITE[0]) - holder)):
        await asyncio.to_thread(sites.hosts[node_number].cut_power)
        started_at = time.monotonic()
        status, call = await caller.call(first_site_phones[0].user)
        report[f"{scope}_lost"] = {"call_to_it": status, "after_s": _seconds_since(started_at)}
        if status == 200:
            await call.send_request("BYE")
        while any(phone.registered_at < started_at for phone in first_site_phones):
            await asyncio.sleep(0.05)
        report[f"{scope}_lost"]["registered_again_s"] = _seconds_since(started_at)
        call_results = [await caller.call(phone.user) for phone in first_site_phones]
        report[f"{scope}_lost"]["reached"] = [status for status, _ in call_results].count(200)
        await asyncio.gather(*(call.send_request("BYE") for status, call in call_results if status == 200))
    for task in refresh_tasks:
        task.cancel()
    await asyncio.gather(*refresh_tasks, return_exceptions=True)
    phone_socket.close()
    return {**report, "other_site": monitor.results()}


def _seconds_since(started_at: float) -> float:
    """Return the seconds elapsed since `started_at`, rounded."""
    return round(time.monotonic() - started_at, 2)


async def run_phases(sites: TwoSiteDeployment, users: list[str], args: argparse.Namespace) -> dict[str, Any]:
    """Register the phones, run the calls and the outages, and return the results."""
    site_addresses = [(address, 5060) for address in _SITE_VIRTUAL_IPS]
    phones = []
    for number, user in enumerate(users):
        home_site = number % 2
        servers = [site_addresses[home_site], site_addresses[1 - home_site]]
        phones.append(CustomerPhone(user, await SharedPhoneSocket.open(servers[0], BEHIND_NAT_PHONE_IP), servers))
    if not all(await asyncio.gather(*(phone.register() for phone in phones))):
        raise ServerFailed("not all phones could register")

    def has_all_users():
        return all(sites.has_registered_users(number, len(phones)) for number in sites.hosts)

    if not await asyncio.to_thread(wait_until, has_all_users, 10.0, 0.1):
        raise ServerFailed("not every node has all registrations")
    try:
        return {**await _call_across_sites(sites, phones), **await _power_off_first_site(sites, phones, args)}
    finally:
        for phone in phones:
            phone.phone_socket.close()


def run_load_test(args: argparse.Namespace, directory: Path) -> tuple[dict[str, Any], bool]:
    """Run the test and return the report and whether it passed."""
    users = [f"u{number}" for number in range(args.phones)]
    directory.chmod(0o755)
    with NamespaceNetwork(nodes=4) as network, create_nat_network(network):
        sites = TwoSiteDeployment(network, directory, args.phones, users)
        try:
            sites.start()
            with network.enter_namespace(BEHIND_NAT_NAMESPACE):
                report = asyncio.run(run_phases(sites, users, args))
        finally:
            sites.stop()
    count, other_site = args.phones, report["other_site"]
    passed = (
        {report[item] for item in ("up", "ended", "rang_once", "asked_once", "recorded_once")} == {count}
        and report["counted_at_each_node"] == [count] * 4
        and report["over_the_limit"] == [486, 486]
        and report["server_lost"]["reached"] == report["site_lost"]["reached"] == (count + 1) // 2
        and not other_site["calls_lost"]
    )
    return report, passed


if __name__ == "__main__":
    parser = build_option_parser(
        __doc__, phones=(12, "number of phones, half at each site"), interval=(10.0, "registration interval in seconds")
    )
    sys.exit(run_load_test_and_print_report(run_load_test, parser.parse_args()))
