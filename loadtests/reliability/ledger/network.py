"""Connects the simulated user agents to real sockets and to the real clock."""

from __future__ import annotations

import selectors
import sys
import time
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from heapq import merge
from operator import itemgetter
from typing import Final, TypeVar

from loadtests.reliability.ledger.agent import UserAgent, describe_message
from loadtests.reliability.ledger.audio import AudioStreams, Period
from loadtests.reliability.ledger.links import DatagramLink, GatewayLink, StreamLink
from loadtests.reliability.ledger.scheduler import Scheduler
from loadtests.reliability.ledger.traffic import Call, SimulatedTraffic
from loadtests.reliability.ledger.violations import Violation

_PHONE_SOCKET_LIFETIME_S: Final = 240.0  # longer than any call
_MAX_PRINTED_CALL_TRACES: Final = 20
_MIN_POLL_INTERVAL_S: Final = 0.005  # RTP packets leave in batches
_MIN_STALL_S: Final = 0.2  # two packet intervals
# With these, an INVITE is as large as a real PBX's, and leaves the server with more than 1,300 bytes.
_PBX_HEADERS: Final = (
    "User-Agent: Ledger-PBX/1.10.12-release+git~20240802T210227Z~a88d069d6f~64bit\r\n"
    "Accept: application/sdp, application/dtmf-relay, message/sipfrag, multipart/mixed\r\n"
    "Accept-Language: en, de;q=0.8\r\n"
    "Allow-Events: talk, hold, conference, presence, dialog, line-seize, call-info, message-summary\r\n"
    "Content-Disposition: session;handling=required\r\n"
    "Organization: Example Office Services, Reception and Switchboard\r\n"
    "X-Features: update_display,send_info\r\n"
    "X-Trace-Id: 7c1f0a52-9d3e-4b68-a1f4-52e0c8b7d913;node=pbx-1.office.example.com;leg=outbound\r\n"
)
Result = TypeVar("Result")


class UserAgentEventLoop:
    """The parties with their sockets. An interval of 0 means no RTP.

    Phones use `transport`. Gateways send their requests over UDP, and also listen on TCP.
    """

    def __init__(
        self,
        seed: int,
        packet_interval_s: float,
        transport: str = "udp",
        traffic_class: type[SimulatedTraffic] = SimulatedTraffic,
    ) -> None:
        self.scheduler = Scheduler()
        self.scheduler.now = time.monotonic()
        self._selector, self._transport = selectors.DefaultSelector(), transport
        self._links: dict[UserAgent, DatagramLink | StreamLink] = {}
        self._audio = AudioStreams(self.scheduler, packet_interval_s) if packet_interval_s else None
        self.traffic = traffic_class(self.scheduler, self._send, seed)
        # by call: the time and a summary of each message
        self.message_log_by_call: dict[Call | None, list[tuple[float, str]]] = defaultdict(list)
        self._stalls: list[Period] = []  # in which this process did not run, so that no party sent anything
        for agent in self.traffic.agents.values():
            self._open_link(agent)
        self.traffic.on_new_agent = self._open_link

    def run_until(self, is_done: Callable[[], bool], timeout_s: float = float("inf")) -> None:
        """Exchange messages until a condition holds, which is checked twice a second, or until the timeout."""
        deadline = time.monotonic() + timeout_s
        while time.monotonic() < deadline and not is_done():
            next_check_at = time.monotonic() + 0.5
            while (now := time.monotonic()) < next_check_at:
                wait_s = min(self.scheduler.next_due_time, next_check_at) - now
                ready = self._selector.select(max(wait_s, _MIN_POLL_INTERVAL_S))
                self.scheduler.now = time.monotonic()  # late timers must not record a time in the past
                self.scheduler.run_until(self.scheduler.now)
                for key, _ in ready:
                    self.scheduler.now = time.monotonic()
                    key.data()
                if (finished_at := time.monotonic()) > now + max(wait_s, 0.0) + _MIN_STALL_S:
                    self._stalls.append((now, finished_at))

    def run_during(self, blocking_function: Callable[[], Result]) -> Result:
        """Call a function in a thread, and exchange messages until it returns."""
        with ThreadPoolExecutor(1) as thread:
            future = thread.submit(blocking_function)
            self.run_until(future.done)
        return future.result()

    def print_traces(self, violations: list[Violation]) -> None:
        """Print the first violations with the messages of their calls, and any stalls of the parties meanwhile."""
        for violation in violations[:_MAX_PRINTED_CALL_TRACES]:
            call = violation.call and (violation.call.call_before_transfer or violation.call)
            messages = self.message_log_by_call[call]
            stalls = [
                (start, f"all parties stall for {end - start:.2f} s")
                for start, end in self._stalls
                if messages and end > messages[0][0] and start < messages[-1][0]
            ]
            lines = (f"  {timestamp:.3f} {text}" for timestamp, text in merge(messages, stalls, key=itemgetter(0)))
            print(violation, *lines, sep="\n", file=sys.stderr)

    def close(self) -> None:
        """Close all sockets."""
        for link in self._links.values():
            link.close()
        if self._audio is not None:
            self._audio.close()
        self._selector.close()

    def _open_link(self, agent: UserAgent) -> None:
        agent.audio_streams, agent.sdp_message_headers = self._audio, _PBX_HEADERS
        if agent.role == "phone":
            agent.use_transport(self._transport)
            self.scheduler.call_later(_PHONE_SOCKET_LIFETIME_S, lambda: self._links.pop(agent).close())
        phone_link_class = DatagramLink if agent.transport == "udp" else StreamLink
        link_class = phone_link_class if agent.role == "phone" else GatewayLink
        self._links[agent] = link_class(agent, self._selector, partial(self._receive, agent))

    def _send(self, agent: UserAgent, data: bytes) -> None:
        self._record_message(agent, "sends", data)
        if link := self._links.get(agent):
            link.send(data)

    def _receive(self, agent: UserAgent, data: bytes) -> None:
        self._record_message(agent, "gets", data)
        agent.receive(data)

    def _record_message(self, agent: UserAgent, verb: str, data: bytes) -> None:
        call = self.traffic.find_call_of_message(agent, data)
        self.message_log_by_call[call].append((self.scheduler.now, describe_message(agent, verb, data)))
