"""The provider tutorial's worker under everyday load, where each message finds it asleep; footprint.py counts it."""

from __future__ import annotations

import gc
import os
import random
import secrets
import socket
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from loadtests.nodes.node_benchmark import NodeBenchmark
from loadtests.nodes.worker_benchmark import SDP, ValgrindInstructionCounter, build_response
from workers.udp.nat_pinger import TICK_INTERVAL_S, NatPinger

OPERATIONS: Final = ("call", "ping", "keepalive")
_WARMUP_ROUNDS: Final = 9  # until the interpreter has specialised its bytecode
_RING_S: Final = 5
_TIMER_K_S: Final = 6


class _ColdCacheCounter(ValgrindInstructionCounter):
    """Restarts Valgrind's instrumentation for each wake-up, which empties its simulated caches."""

    is_enabled = False
    wakeups = 0
    _stop_request = 0  # the pointer to its arguments during a wake-up, so that little of this class is counted

    def send_request_to_valgrind(self, request: int) -> None:
        """Begin or end a wake-up."""
        if self._stop_request:
            self._client_request_function(self._stop_request)
            self._stop_request = 0
        elif self.is_enabled:
            self.wakeups += 1
            self._stop_request = self._argument_pointer_by_request[self.STOP_INSTRUMENTATION_REQUEST]
            self._client_request_function(self._argument_pointer_by_request[self.START_INSTRUMENTATION_REQUEST])


class SingleMessageBenchmark(NodeBenchmark):
    """Runs one operation at a time. Each of `OPERATIONS` has a method `run_…`."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, "media", 1)
        self.valgrind_counter = self.counter = _ColdCacheCounter()
        self.set_up_before_first_call()
        self._pinger = NatPinger(self.process_context, self.udp.worker_context, self.worker_event_loop)

    @contextmanager
    def _counting(self, round_number: int) -> Iterator[None]:
        self.counter.is_enabled = round_number == _WARMUP_ROUNDS
        yield
        self.counter.is_enabled = False

    def exchange_datagrams(self, datagrams: list[str], sender: socket.socket) -> tuple[list[str], list[str]]:
        """Run one loop iteration for each datagram, and return what caller and callee received."""
        to_caller, to_callee = super().exchange_datagrams(datagrams[:1], sender)
        for datagram in datagrams[1:]:
            more = super().exchange_datagrams([datagram], sender)
            to_caller, to_callee = to_caller + more[0], to_callee + more[1]
        return to_caller, to_callee

    def _wait(self, seconds: float) -> None:
        """Let time pass, and run the timers with the worker's clock set."""
        worker = self.udp.worker_context
        worker.set_time(self.now + seconds, worker.wall_ms + int(1_000 * seconds))
        self.advance_clocks(seconds)

    def _establish_call(self, round_number: int) -> str:
        (invite,) = self.send_invites(round_number)
        contact = f";tag=uas\r\nContact: <sip:uas@{self.callee_hostport}>"
        self.exchange_datagrams([build_response(invite, "180 Ringing", contact)], self.callee_socket)
        self._wait(_RING_S)
        (answer,), _ = self.exchange_datagrams([build_response(invite, "200 OK", contact, SDP)], self.callee_socket)
        self.exchange_datagrams([self._build_in_dialog_request(answer, "ACK")], self.phone_socket)
        return answer

    def run_call(self, round_number: int) -> None:
        """Make an authenticated, anchored call to a carrier, and write its CDR."""
        with self._counting(round_number):
            answer = self._establish_call(round_number)
            _, (bye,) = self.exchange_datagrams([self._build_in_dialog_request(answer, "BYE")], self.phone_socket)
            self.exchange_datagrams([build_response(bye, "200 OK")], self.callee_socket)
            self.expire_calls()

    def run_ping(self, round_number: int) -> None:
        """Ping both parties of a call."""
        if round_number == 0:
            self._establish_call(0)
            self._wait(_TIMER_K_S)
        self._wait(self.process_context.config.dialog.options_ping_interval - _TIMER_K_S)
        self._write_history_and_cdrs()
        with self._counting(round_number):
            (to_caller,), (to_callee,) = self.exchange_datagrams([], self.phone_socket)
            self.exchange_datagrams([build_response(to_caller, "200 OK")], self.phone_socket)
            self.exchange_datagrams([build_response(to_callee, "200 OK")], self.callee_socket)
            self._wait(_TIMER_K_S)

    def run_keepalive(self, round_number: int) -> None:
        """Send one NAT keepalive and record its response, in two ticks of the pinger."""
        if round_number == 0:
            self.register_phones("192.168.1.17:5062")
            self.worker_event_loop.timeout_check_callbacks.append(self._pinger.tick)
            while not self._run_tick():
                pass
            self._run_tick()
        for _ in range(round(self.process_context.config.nat.ping / TICK_INTERVAL_S) - 2):
            self._run_tick()
        with self._counting(round_number):
            (keepalive,) = self._run_tick()
            self.exchange_datagrams([build_response(keepalive, "200 OK")], self.callee_socket)
            self._run_tick()

    def _run_tick(self) -> list[str]:
        self.advance_clocks(TICK_INTERVAL_S)
        self.worker_event_loop.last_iteration_at = self.now  # a real worker has had heartbeats, so this is no stall
        return self.exchange_datagrams([], self.callee_socket)[1]


def main(*operations: str) -> int:
    """Run each operation in a process of its own, which prints its PID and the number of wake-ups."""
    gc.disable()
    secrets.randbits = random.Random(0).getrandbits  # a table's hash seed decides which tick sends the keepalive
    with tempfile.TemporaryDirectory() as directory:
        for operation in operations:
            if not (pid := os.fork()):
                Path(directory, operation).mkdir()
                benchmark = SingleMessageBenchmark(Path(directory, operation))
                for round_number in range(_WARMUP_ROUNDS + 1):
                    getattr(benchmark, f"run_{operation}")(round_number)
                print(os.getpid(), benchmark.counter.wakeups, flush=True)
                os._exit(0)
            if os.waitpid(pid, 0)[1]:
                return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
