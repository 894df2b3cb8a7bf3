"""The ledger's pair with all transports and the default timers, and calls that last until they are told to end."""

from __future__ import annotations

import argparse
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Final

from loadtests.machine.certificates import generate_certificate
from loadtests.machine.namespaces import PHONES_NAMESPACE, NamespaceNetwork
from loadtests.reliability.ledger.agent import Leg, UserAgent
from loadtests.reliability.ledger.links import PORT_BY_TRANSPORT
from loadtests.reliability.ledger.pair import ROUTER_IP, ActiveStandbyPair
from loadtests.reliability.ledger.setup import adapt_to_habits, replace_patterns
from loadtests.reliability.ledger.traffic import PHONES_IP, VIRTUAL_IP, Call, SimulatedTraffic
from workers.system.descriptors import raise_open_file_limit

_NAT_IP: Final = "198.51.100.9"
# Like a home router, it drops what connection tracking has not translated.
_NAT_RULES: Final = f"""table ip nat {{
    chain out {{
        type nat hook postrouting priority 100
        oifname br0 ip saddr {{ {PHONES_IP}, {ROUTER_IP} }} snat to {_NAT_IP}
    }}
    chain in {{ type filter hook input priority 0; ip daddr {_NAT_IP} drop; }}
}}"""


class LongCalls(SimulatedTraffic):
    """Calls between registered phones and carriers, which are answered at once."""

    def plan_call(self, kind: str, hides_topology: bool) -> Call:
        call = super().plan_call(kind, hides_topology)
        call.ring_s = 0.2
        return call

    def end_call(self, call: Call) -> None:
        """Let either party hang up."""
        if call.caller is not None:
            self._hang_up(call, self._random.choice([call.caller, *call.answered_legs]))

    def _register_then_dial(self, call: Call, caller: UserAgent, phones: list[UserAgent]) -> None:
        if not phones and caller.role == "phone":
            caller.register(lambda *_: None)
        super()._register_then_dial(call, caller, phones)

    def _run_mid_call_actions(self, call: Call, caller: Leg) -> None:
        """Keep talking."""


class AnchoringPair(ActiveStandbyPair):
    """Two nodes with keepalived and rtpengine. With the `reset` "syn", they run no reset helper."""

    def __init__(self, network: NamespaceNetwork, directory: Path, relays: str, reset: str, has_habits: bool) -> None:
        super().__init__(network, directory, True, relays)
        self._reset, self._has_habits, self._helpers = reset, has_habits, ExitStack()

    def configure(self) -> None:
        super().configure()
        listeners = "".join(f'{name} = ["{VIRTUAL_IP}:{port}"]\n' for name, port in PORT_BY_TRANSPORT.items())
        for node in self.nodes:
            generate_certificate(node.directory)
            text = replace_patterns(node.config_path.read_text(), (r"udp = \[.*", listeners), ("options_ping_.*", ""))
            text += '[tls]\ncertificate = "server.crt"\nkey = "server.key"\n'
            text += f'[streams]\ntrusted = ["{PHONES_IP}", "{_NAT_IP}"]\n'
            if self._has_habits:
                text, policy = adapt_to_habits(text, (node.directory / "routing.py").read_text())
                (node.directory / "routing.py").write_text(policy)
            node.config_path.write_text(text)
            if self._reset == "ack":
                command = [sys.executable, "-m", "sipherd", "reset-helper", "-c", str(node.config_path)]
                command = node.network.command_in_namespace(node.node_number, command)
                self._helpers.callback(self._helpers.enter_context(subprocess.Popen(command)).kill)

    def close(self) -> None:
        super().close()
        self._helpers.close()

    def enable_second_relay(self, is_enabled: bool) -> None:
        """Enable or disable the standby's relay for new calls."""
        self.active_node.ctl("rtpengine_enable", url=f"udp:{self.standby_node.relay.address}", enable=int(is_enabled))
        time.sleep(1.5)

    def cut_power(self) -> None:
        """Switch the active node off, and leave it off."""
        self._power_off(self.active_node, self.standby_node)

    def boot_standby(self) -> None:
        """Start the standby, which is switched off."""
        self._boot(self.standby_node)

    def move_calls(self) -> None:
        """Empty the active node's relay by command."""
        self.active_node.ctl("rtpengine_move", url=f"udp:{self.active_node.relay.address}")


def add_deployment_options(parser: argparse.ArgumentParser) -> None:
    """Add the options that `deploy` reads."""
    parser.add_argument("--reset", choices=("syn", "ack"), default="syn", help="ack runs the reset helper")
    parser.add_argument("--nat", action="store_true", help="put the phones behind a Linux NAT")
    parser.add_argument("--logs", action="store_true", help="print the nodes' logs")


@contextmanager
def deploy(args: argparse.Namespace, directory: Path, relays: str, has_habits: bool = False) -> Iterator[AnchoringPair]:
    """Enter the phones' network namespace, and yield a pair that has yet to be started."""
    directory.mkdir()
    raise_open_file_limit()
    with (
        NamespaceNetwork() as network,
        closing(AnchoringPair(network, directory, relays, args.reset, has_habits)) as pair,
        network.enter_namespace(PHONES_NAMESPACE),
    ):
        if args.nat:
            network.run_ip_command(PHONES_NAMESPACE, "addr", "add", _NAT_IP, "dev", "br0")
            command = network.command_in_namespace(PHONES_NAMESPACE, ["nft", "-f", "-"])
            subprocess.run(command, input=_NAT_RULES, text=True, check=True)
        try:
            yield pair
        finally:
            for node in pair.nodes if args.logs else ():
                print(f"The log of node {node.node_number}:\n{node.log}", file=sys.stderr)
