"""Fuzz a server over UDP: no crash, no leak, and valid requests still get responses.

    python -m loadtests.reliability.mutate [--count 1000000] [--seed N]

If permitted, the run uses a private network namespace so that mutated hosts and addresses lead
nowhere. Otherwise messages that name foreign hosts are skipped.

Memory check: the first half of the messages brings the server to its peak memory use. The server
then idles until the longest timer (Timer C, 181 s) has expired, and its anonymous memory is read.
The same is done after the second half. The growth must be below 1 MB per million messages. Runs of
under a million messages do not reach that peak and skip this check (tests/hostile/test_memory.py
counts objects instead).

Exit status: 1 if a process exited, a valid request got no response, the log has a traceback, or
memory grew.
"""

from __future__ import annotations

import argparse
import json
import re
import socket
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from loadtests.machine import processes
from loadtests.machine.isolation import enter_private_network
from loadtests.machine.ports import find_free_port
from loadtests.nodes.servers import Sipherd
from loadtests.phones.mutations import (
    SipMessageFuzzer,
    build_message_from_template,
    build_request_template,
    build_template_corpus,
    contains_only_local_hosts,
)
from loadtests.results.command import build_option_parser

MESSAGES_PER_BATCH = 50  # fewer than the smallest receive buffer holds
_WAIT_FOR_ALL_SIP_TIMERS_S = 190.0  # longer than any timer runs (Timer C: 181 s)
_MAX_LEAK_BYTES_PER_MILLION_MESSAGES = 1_000_000
# messages; at 200,000, first use of pages still adds 3 to 8 MB per million
_MIN_MESSAGES_FOR_LEAK_CHECK = 1_000_000


class FuzzMessageSender:
    """Sends mutated SIP messages to the server over UDP. It also acts as the callee to which the
    server routes the INVITEs.
    """

    def __init__(self, server: Sipherd, seed: int, is_network_isolated: bool) -> None:
        self.server, self.is_network_isolated = server, is_network_isolated
        self.mutator = SipMessageFuzzer(seed)
        self.sock, self.local_address = self.open_udp_socket()
        self.callee, self.callee_address = self.open_udp_socket()
        self.templates = build_template_corpus(self.local_address, f"{server.host}:{server.port}")
        self.options_template = build_request_template("OPTIONS", "x", self.local_address)
        self.last_message_number = self.sent_count = self.skipped_message_count = self.unanswered_ping_count = (
            self.received_count
        ) = 0
        self.slowest_response_s = 0.0

    def open_udp_socket(self) -> tuple[socket.socket, str]:
        sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        port = find_free_port()
        sock.bind(("127.0.0.1", port))
        sock.connect((self.server.host, self.server.port))
        sock.setblocking(False)
        return sock, f"127.0.0.1:{port}"

    def register_callee(self) -> None:
        """Register the binding that INVITEs for `callee` are routed to."""
        line = f"Contact: <sip:callee@{self.callee_address}>\r\nExpires: 7200\r\n"
        self.last_message_number += 1
        self.sock.send(
            build_message_from_template(
                build_request_template("REGISTER", "callee", self.local_address, line), self.last_message_number
            )
        )

    def send_batch(self) -> None:
        """Send `MESSAGES_PER_BATCH` mutated messages."""
        rng = self.mutator.rng
        sent = 0
        while sent < MESSAGES_PER_BATCH:
            self.last_message_number += 1
            valid = build_message_from_template(rng.choice(self.templates), self.last_message_number)
            mutant = self.mutator.mutate(valid, rng.choice(self.templates))
            if not self.is_network_isolated and not contains_only_local_hosts(mutant):
                self.skipped_message_count += 1
                continue
            with suppress(BlockingIOError, ConnectionRefusedError):
                self.sock.send(mutant)
                self.sent_count += 1
            sent += 1

    def _drain_responses(self) -> list[bytes]:
        """Return all pending responses, and reject the calls that have reached the callee."""
        responses = []
        with suppress(BlockingIOError, ConnectionRefusedError):
            while True:
                responses.append(self.sock.recv(65_535))
        with suppress(BlockingIOError, ConnectionRefusedError):
            while True:
                self._respond_as_callee(self.callee.recv(65_535))
        self.received_count += len(responses)
        return responses

    def _respond_as_callee(self, data: bytes) -> None:
        """Respond to a request that the server has forwarded, even a malformed one: 486 for an
        INVITE, nothing for an ACK, and otherwise 200. Via, From, To, Call-ID and CSeq are copied
        from the request.
        """
        if data.startswith((b"ACK", b"SIP/2.0")):
            return
        head = data.partition(b"\r\n\r\n")[0]
        header_pattern = rb"(?im)^(?:via|v|from|f|to|t|call-id|i|cseq)[ \t]*:.*(?:\r\n[ \t].*)*"
        status = b"486 Busy Here" if data.startswith(b"INVITE") else b"200 OK"
        lines = [m[0].rstrip(b"\r\n") for m in re.finditer(header_pattern, head)]
        response = b"\r\n".join([b"SIP/2.0 " + status, *lines, b"Content-Length: 0", b"", b""])
        with suppress(OSError):
            self.callee.send(response)

    def wait_until_batch_read(self, timeout_s: float = 8.0) -> None:
        """Send valid OPTIONS requests and wait for the responses, which confirm that the server has
        read the preceding mutated messages.
        """
        names = []
        for _ in range(4):
            self.last_message_number += 1
            text = build_message_from_template(self.options_template, self.last_message_number)
            names.append((b"mutant-%d@" % (10_000_000 + self.last_message_number), text))
        started_at, resend_at = time.monotonic(), 0.0
        while names and time.monotonic() < started_at + timeout_s:
            if time.monotonic() >= resend_at:
                resend_at = time.monotonic() + 0.5
                for _, text in names:
                    with suppress(BlockingIOError, ConnectionRefusedError):
                        self.sock.send(text)
            for response in self._drain_responses():
                if response.startswith(b"SIP/2.0 200"):
                    names = [pair for pair in names if pair[0] not in response]
            time.sleep(0.0002)
        self.unanswered_ping_count += len(names)
        self.slowest_response_s = max(self.slowest_response_s, time.monotonic() - started_at)

    def run(self, count: int) -> None:
        """Send `count` mutated messages in batches, waiting until the server has read each batch.

        Stop early if the server no longer responds.
        """
        target_count, started_at = self.sent_count + count, time.monotonic()
        while self.sent_count < target_count and not self.unanswered_ping_count:
            self.send_batch()
            self.wait_until_batch_read()
            if time.monotonic() > started_at + 20:
                started_at = time.monotonic()
                print(f"{self.sent_count} sent", file=sys.stderr, flush=True)
            if self.last_message_number % 500 < MESSAGES_PER_BATCH:
                self.register_callee()


def _anonymous_memory_bytes(server: Sipherd) -> int:
    """Return the anonymous memory of all the server's processes."""
    return sum(processes.private_memory_bytes(pid) for pid in processes.process_tree_pids(server.pid))


def run_fuzz_test(
    args: argparse.Namespace, directory: Path, is_in_network_namespace: bool
) -> tuple[dict[str, Any], bool]:
    """Run the fuzz test and return the report and whether it passed.

    `is_in_network_namespace` is True in a private network namespace, where it is safe to send
    messages that name any host.
    """
    started_at = time.monotonic()
    with Sipherd(directory) as server:
        pids = processes.process_tree_pids(server.pid)
        sender = FuzzMessageSender(server, args.seed, is_in_network_namespace)
        sender.register_callee()
        sender.wait_until_batch_read()
        warmup_count = args.count // 2
        sender.run(warmup_count)
        if args.rest:
            time.sleep(args.rest)
        memory_before = _anonymous_memory_bytes(server)
        sender.run(args.count - warmup_count)
        if args.rest:
            time.sleep(args.rest)
        memory_after = _anonymous_memory_bytes(server)
        sender.wait_until_batch_read()
        exited = [pid for pid in pids if not processes.is_process_alive(pid)]
        sender.sock.close()
        sender.callee.close()
    slope = (memory_after - memory_before) / (args.count - warmup_count) * 1e6
    report = {
        "seed": args.seed,
        "sent": sender.sent_count,
        "heard": sender.received_count,
        "seconds": round(time.monotonic() - started_at, 1),
        "private_network": is_in_network_namespace,
        "left_out": sender.skipped_message_count,
        "good_unanswered": sender.unanswered_ping_count,
        "slowest_good_s": round(sender.slowest_response_s, 3),
        "exited": len(exited),
        "tracebacks": server.count_tracebacks(),
        "log_bytes": len(server.log),
        "memory_before": memory_before,
        "memory_after": memory_after,
        "slope_per_million": round(slope),
    }
    passed = not (exited or sender.unanswered_ping_count or report["tracebacks"])
    checks_leak = args.rest and args.count >= _MIN_MESSAGES_FOR_LEAK_CHECK
    return report, passed and (not checks_leak or slope < _MAX_LEAK_BYTES_PER_MILLION_MESSAGES)


def main() -> int:
    parser = build_option_parser(__doc__, count=1_000_000, seed=int(time.time()))
    parser.add_argument(
        "--rest",
        type=float,
        default=_WAIT_FOR_ALL_SIP_TIMERS_S,
        help="idle seconds before memory is read; 0: skip the leak check",
    )
    args = parser.parse_args()
    is_isolated = enter_private_network()
    if not is_isolated:
        print("no network namespace allowed: foreign hosts are left out", file=sys.stderr)
    with tempfile.TemporaryDirectory(prefix="mutate-") as directory:
        report, passed = run_fuzz_test(args, Path(directory), is_isolated)
    print(json.dumps(report))
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())
