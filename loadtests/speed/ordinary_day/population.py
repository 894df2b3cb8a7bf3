"""Runs the phones and carriers of loadtests/phones/population.c, and says what traffic to expect of them."""

from __future__ import annotations

import json
import signal
import subprocess
from dataclasses import dataclass
from typing import Final

from loadtests.comparison.cases import E164_PREFIX
from loadtests.comparison.rounds import LoadFailed
from loadtests.nodes.servers import PASSWORD, Server
from loadtests.phones.load_generator import compile_load_generator

PING_INTERVAL_S: Final = 30  # of NAT keepalives and of in-dialog pings
# As in population.c:
RING_S: Final = 5
MIN_REFRESH_CSEQ: Final = 1_000
_TALK_S: Final = 180
_EXPIRES_S: Final = 3_600
_CRLF_INTERVAL_S: Final = 107.5
_TLS_SHARE: Final = 0.1


@dataclass(frozen=True)
class Traffic:
    """The size of the provider. It has its steady number of calls after `ramp_s`."""

    phones: int
    calls_per_second: float
    ramp_s: float
    has_tls: bool = True  # False: all phones use UDP
    has_service: bool = True  # False: the policies have no subscriber features

    @property
    def concurrent_calls(self) -> int:
        """The number of ringing and established calls in the steady state."""
        return round(self.calls_per_second * (RING_S + _TALK_S))

    @property
    def expected_rates(self) -> dict[str, float]:
        """By how much each of the generator's counters grows per second in the steady state."""
        tls_share = _TLS_SHARE if self.has_tls else 0.0
        return {
            "registered": self.phones / _EXPIRES_S,
            **dict.fromkeys(("answered", "acks", "ended"), self.calls_per_second),
            "keepalives": self.phones * (1 - tls_share) / PING_INTERVAL_S,
            "pongs": self.phones * tls_share / _CRLF_INTERVAL_S,
            # On average, a call ends half an interval after its last ping.
            "pings": 2 * self.calls_per_second * (_TALK_S / PING_INTERVAL_S - 0.5),
        }


class Population:
    """The phones and carriers of one server. The phones begin to register at once."""

    def __init__(self, server: Server, port: int, traffic: Traffic, user_prefix: str) -> None:
        self._server = server
        options = (
            *("-t", f"{server.host}:{server.port}", "-T", f"{server.host}:{server.tcp_port + 1}", "-f", port),
            *("-u", traffic.phones, "-r", traffic.calls_per_second, "-s", traffic.ramp_s),
            *("-U", user_prefix, "-n", E164_PREFIX, "-a", PASSWORD),
            *(() if traffic.has_tls else ("-d",)),
        )
        command = [compile_load_generator("population"), *options]
        self._process = subprocess.Popen([*map(str, command)], stdout=subprocess.PIPE)
        self._read_report()

    def start_calls(self) -> None:
        """Start the calls and the hourly registrations."""
        self._process.send_signal(signal.SIGUSR2)

    def switch_to_standby(self) -> None:
        """Send all further datagrams to the port after the server's."""
        self._process.send_signal(signal.SIGHUP)

    def report(self) -> dict[str, float]:
        """Return the counters since the start, and the delay of INVITEs since the previous report."""
        self._process.send_signal(signal.SIGUSR1)
        return self._read_report()

    def _read_report(self) -> dict[str, float]:
        assert self._process.stdout is not None
        if not (line := self._process.stdout.readline()):
            raise LoadFailed(f"the phones have stopped. {self._server.name}'s log ends:\n{self._server.log[-2_000:]}")
        report: dict[str, float] = json.loads(line)
        return report

    def stop(self) -> None:
        """Kill the generator."""
        self._process.kill()
        self._process.communicate()
