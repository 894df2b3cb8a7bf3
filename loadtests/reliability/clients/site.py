"""The single server of docs/provider.md with its relay and carriers, and the real clients behind a NAT."""

from __future__ import annotations

import os
import selectors
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from itertools import count
from pathlib import Path
from typing import Final, TypeVar

from loadtests.machine.namespaces import PHONES_IP, PHONES_NAMESPACE, NamespaceNetwork, node_static_address
from loadtests.machine.processes import kill_tree
from loadtests.nodes.rtpengine import Rtpengine
from loadtests.nodes.servers import PROJECT_ROOT, Kamailio, Sipherd
from loadtests.nodes.tutorial import add_anchoring, tutorial_config, tutorial_policy
from loadtests.reliability.clients.drivers.protocol import EVENT_PREFIX, Account
from loadtests.reliability.clients.tone import ToneStreams
from loadtests.reliability.ledger import setup
from loadtests.reliability.ledger.agent import DOMAIN, PASSWORD, Leg, UserAgent
from loadtests.reliability.ledger.links import DatagramLink
from loadtests.reliability.ledger.scheduler import Scheduler
from loadtests.reliability.ledger.traffic import GATEWAY_IP_BY_ROLE, SUBSCRIBER_PREFIX
from workers.storage.setup import create_tables

SERVER: Final = setup.NODE_IPS[1]
TIMEOUT_S: Final = 20.0
_USER_COUNT: Final = 20
_PHONE_IP: Final = "198.51.100.1"
_NAT_IP: Final = "198.51.100.77"
_RELAY_PORT: Final = 2223
# The clients get random public ports, and only responses reach them.
_NAT_RULES: Final = f"""table ip home_router {{
    chain outgoing {{ type nat hook input priority 100; iifname br0 snat to {_NAT_IP} random; }}
    chain incoming {{ type filter hook output priority 0; oifname br0 ct state new drop; }}
}}
"""
Result = TypeVar("Result")


class Site:
    """The server, and the test's own parties. These exchange messages only during `run_until`."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        directory.mkdir()
        self.directory, self._stack = directory, stack
        self.network = stack.enter_context(NamespaceNetwork(nodes=1))
        stack.enter_context(self.network.enter_namespace(PHONES_NAMESPACE))
        self._set_up_network()
        self._scheduler, self._selector = Scheduler(), stack.enter_context(selectors.DefaultSelector())
        self._scheduler.now = time.monotonic()
        self._audio = stack.enter_context(closing(ToneStreams(self._scheduler, 0.02)))
        self._links: dict[UserAgent, DatagramLink] = {}
        self._serials = count(1)
        self.incoming_calls: list[Leg] = []  # of all parties, oldest first
        self.outgoing_calls: list[Leg] = []
        self.carrier, *_ = [self._add_party(role, "+4989001", host) for role, host in GATEWAY_IP_BY_ROLE.items()]
        self.phone = self._add_party("phone", self.new_user(), _PHONE_IP)
        stack.enter_context(Rtpengine(directory, "127.0.0.1", {"default": SERVER}, port=_RELAY_PORT))
        self.server = stack.enter_context(self._configure_server())
        self.phone.register(lambda *_: None)

    def _set_up_network(self) -> None:
        for host in (SERVER, _PHONE_IP, *GATEWAY_IP_BY_ROLE.values()):
            self.network.run_ip_command(PHONES_NAMESPACE, "address", "add", host, "dev", "lo")
        self.network.run_ip_command(PHONES_NAMESPACE, "route", "add", _NAT_IP, "dev", "br0")
        self.network.run_ip_command(1, "route", "add", "default", "via", PHONES_IP)
        subprocess.run(["nft", "-f", "-"], input=_NAT_RULES, text=True, check=True)

    def _configure_server(self) -> Sipherd:
        """Follow the tutorial up to "Start". Only the state directory is elsewhere."""
        server = Sipherd(self.directory, port=5060)
        server.host = SERVER
        config = tutorial_config().replace("/var/lib/sipherd", str(server.runtime_dir))
        server.config_path.write_text(f'{config}\n[media]\nrtpengine = ["127.0.0.1:{_RELAY_PORT}"]\n')
        (self.directory / "routing.py").write_text(add_anchoring(tutorial_policy()))
        command = "openssl req -x509 -newkey rsa:2048 -nodes -keyout tls.key -out tls.crt -subj /CN=sip.example.com"
        subprocess.run(command.split(), cwd=self.directory, capture_output=True, check=True)
        create_tables(url := f"sqlite:///{server.runtime_dir}/sipherd.db")
        setup.add_users(url, _USER_COUNT)
        return server

    def _add_party(self, role: str, user: str, host: str) -> UserAgent:
        party = UserAgent(role, user, (host, 5060), self._scheduler, lambda each, data: self._links[each].send(data))
        party.audio_streams, party.on_incoming_call = self._audio, self._on_incoming_call
        link = DatagramLink(party, self._selector, party.receive, SERVER)
        self._links[party] = self._stack.enter_context(closing(link))
        return party

    def _on_incoming_call(self, leg: Leg, _: object) -> None:
        self.incoming_calls.append(leg)
        leg.agent.send_180_ringing(leg)
        self._scheduler.call_later(0.3, leg.agent.send_final_response, leg, 200)

    def is_registered(self, user: str) -> bool:
        return user in str(self.server.ctl("ul_dump"))

    def hang_up_all(self) -> None:
        """End the calls that a failed step has left."""
        for leg in (*self.incoming_calls, *self.outgoing_calls):
            leg.agent.hang_up(leg)
        self.run_until(lambda: False, 2.0)

    def new_user(self) -> str:
        """Return the number of a subscriber that is not in use yet."""
        return f"{SUBSCRIBER_PREFIX}{next(self._serials):05}"

    def run_until(self, condition: Callable[[], Result], timeout_s: float = TIMEOUT_S) -> Result:
        """Exchange messages until the condition holds, or until the timeout. Return the condition's last value."""
        deadline = time.monotonic() + timeout_s
        self._scheduler.now = time.monotonic()
        while not (result := condition()) and time.monotonic() < deadline:
            for key, _ in self._selector.select(0.02):
                key.data()
            self._scheduler.run_until(time.monotonic())
        return result

    def wait_for(self, condition: Callable[[], Result], problem: str) -> Result:
        """Return the condition's value as soon as it is true. Raise AssertionError with `problem` after a timeout."""
        result = self.run_until(condition)
        assert result, problem
        return result


class KamailioSite(Site):
    """The control, which shows what a client cannot do with any server."""

    def _configure_server(self) -> Kamailio:
        server = Kamailio(self.directory, port=5060)
        server.host, server.memory_mb = SERVER, 32
        server.config_template_path = Path(__file__).with_name("kamailio.cfg")
        addresses = {"SERVER": SERVER, "RELAY": f"127.0.0.1:{_RELAY_PORT}", "CARRIER": self.carrier.address[0]}
        server.template_substitutions = addresses
        return server

    def is_registered(self, user: str) -> bool:
        return f"registered {user}" in self.server.log


class Client:
    """The process of a driver. It has no route to anywhere but the site."""

    def __init__(self, site: Site, driver: str, transport: str) -> None:
        self.user = site.new_user()
        directory = site.directory / f"{driver}-{transport}"
        directory.mkdir()
        self._log_path = directory.with_suffix(".log")
        self._log_offset = 0
        account = Account(self.user, DOMAIN, PASSWORD, SERVER, transport, node_static_address(1))
        command = [str(PROJECT_ROOT / "build/clients/bin/python"), "-u", "-m", f"{__package__}.drivers.{driver}"]
        variables = {"PYTHONPATH": PROJECT_ROOT, "HOME": directory, "JANUS_ROOT": Path(sys.prefix, "debian")}
        with self._log_path.open("wb") as log:
            self._process = subprocess.Popen(
                site.network.command_in_namespace(1, [*command, *account]),
                cwd=directory,
                env=variables | {"PATH": os.environ["PATH"]},
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                bufsize=0,
            )

    def send(self, command: str) -> None:
        """Give the driver a command."""
        self._process.stdin.write(f"{command}\n".encode())

    def has_reported(self, event: str) -> bool:
        """Return True if the driver has reported an event since `forget_events`."""
        return f"{EVENT_PREFIX}{event}".encode() in self._log_path.read_bytes()[self._log_offset :]

    def forget_events(self) -> None:
        self._log_offset = self._log_path.stat().st_size

    def close(self) -> None:
        kill_tree(self._process.pid)
        self._process.stdin.close()
