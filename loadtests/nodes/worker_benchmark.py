"""A worker and simulated phones for Valgrind instruction counts (instructions.py)."""

from __future__ import annotations

import ctypes
import itertools
import mmap
import os
import re
import select
import socket
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final

from proxy.shm.changes import ChangeLogRingBuffer
from proxy.shm.inbox import InterProcessQueue
from proxy.shm.shards import CallIdToWorkerMap
from proxy.shm.table_ids import LOCATION_TABLE_ID
from proxy.sip.message import parse
from sipherd.testing import policy_kit
from sipherd.testing.fake_users import FakeUsers
from sipherd.testing.fake_worker import START_UNIX_TIME_MS, FakeWorker
from sipherd.testing.kit_services import enable_authentication
from workers.policy.policy_script import RoutingScript, load_policy
from workers.settings.routing import DEFAULT_SCRIPT
from workers.settings.sections import Config
from workers.settings.storage import DialogSettings
from workers.system.wakeups import ChangeLogNotifier
from workers.udp import event_loop, loop_io
from workers.udp.datagrams import DatagramSocket
from workers.udp.dispatch import CallToWorkerDispatcher

TRANSACTION_EXPIRY_WAIT_S: Final = 34.0  # slightly more than 64*T1
REGISTER_EXPIRES_S: Final = 86_400  # longer than all waves of calls together
SDP: Final = (
    "v=0\r\no=- 1 1 IN IP4 127.0.0.1\r\ns=-\r\nc=IN IP4 127.0.0.1\r\nt=0 0\r\n"
    "m=audio 49170 RTP/AVP 0 8 101\r\na=rtpmap:0 PCMU/8000\r\na=rtpmap:8 PCMA/8000\r\n"
    "a=rtpmap:101 telephone-event/8000\r\na=sendrecv\r\n"
)
REGISTER_TEMPLATE_BY_VENDOR: Final = {  # REGISTER template per phone vendor
    path.stem: path.read_text().replace("\n", "\r\n")
    for path in sorted((Path(__file__).parents[1] / "phones" / "makes").glob("*.txt"))
}
_PHONE_ADDRESS_BEHIND_NAT: Final = "192.168.1.17:5062"  # the phone's private address behind NAT
# headers copied into a response
HEADERS_TO_ECHO_PATTERN: Final = re.compile("Via|Record-Route|From|To|Call-ID|CSeq")


_TOPOLOGY_HIDING_ACTIONS: Final = {  # call type -> what the policy does before routing
    "hidden": "request.hide_topology(call_id=True)",
    "between": "request.b2bua()",
}
_NON_CALL_OPERATIONS: Final = ("options", "register", "restarted", "digest", *REGISTER_TEMPLATE_BY_VENDOR)


class ValgrindInstructionCounter:
    """Controls Valgrind's instruction counting from inside the measured process, through Valgrind
    client requests. These do nothing if Valgrind is not running.
    """

    (TOGGLE_COLLECT_REQUEST, DUMP_STATS_REQUEST, START_INSTRUMENTATION_REQUEST, STOP_INSTRUMENTATION_REQUEST) = (
        2,
        3,
        4,
        5,
    )
    _CLIENT_REQUEST_MACHINE_CODE = "4889f831d248c1c70348c1c70d48c1c73d48c1c7334887db4889d0c3"

    def __init__(self) -> None:
        self._executable_memory = mmap.mmap(-1, 4_096, prot=mmap.PROT_READ | mmap.PROT_WRITE | mmap.PROT_EXEC)
        self._executable_memory.write(bytes.fromhex(self._CLIENT_REQUEST_MACHINE_CODE))
        address = ctypes.addressof(ctypes.c_char.from_buffer(self._executable_memory))
        self._client_request_function = ctypes.CFUNCTYPE(ctypes.c_long, ctypes.c_void_p)(address)
        self._profile_dump_name = ctypes.create_string_buffer(b"")  # dump name
        requests = (
            self.TOGGLE_COLLECT_REQUEST,
            self.DUMP_STATS_REQUEST,
            self.START_INSTRUMENTATION_REQUEST,
            self.STOP_INSTRUMENTATION_REQUEST,
        )
        # Built in advance, because everything after the call that starts counting is counted.
        self._arguments_by_valgrind_request = {request: self._build_request_arguments(request) for request in requests}
        self._argument_pointer_by_request = {
            request: ctypes.addressof(arguments) for request, arguments in self._arguments_by_valgrind_request.items()
        }

    def _build_request_arguments(self, request: int) -> ctypes.Array[ctypes.c_long]:
        return (ctypes.c_long * 6)(0x43540000 + request, ctypes.addressof(self._profile_dump_name))

    def send_request_to_valgrind(self, request: int) -> None:
        """Tell Valgrind to start, stop or toggle counting, or to dump its counts. `request` is one
        of this class's client request codes.
        """
        self._client_request_function(self._argument_pointer_by_request[request])


class _StubDnsResolver:
    """A stand-in for the worker's DNS resolver. The benchmarks never make a DNS query."""

    active_lookups: Final[dict[int, Any]] = {}
    waiting_lookups_by_dns_query: Final[dict[int, Any]] = {}


class WorkerBenchmark:
    """Benchmark setup with a worker, a phone that registers and calls, and a callee."""

    server_phone_and_callee_ips = ("127.0.0.1", "127.0.0.1", "127.0.0.1")  # of the server, the phone and the callee

    def __init__(self, directory: Path, operation: str, batch_size: int) -> None:
        self.valgrind_counter, self.batch_size, self.now = (ValgrindInstructionCounter(), batch_size, 1_000.0)
        self.server_socket, self.phone_socket, self.callee_socket = map(open_socket, self.server_phone_and_callee_ips)
        names = [sock.getsockname() for sock in (self.server_socket, self.phone_socket, self.callee_socket)]
        self.server_hostport, self.caller_hostport, self.callee_hostport = (f"{host}:{port}" for host, port in names)
        self.worker_event_loop = self.create_worker_event_loop(directory, operation)
        self.advance_clocks(0.001)

    def create_worker_event_loop(self, directory: Path, operation: str) -> event_loop.WorkerEventLoop:
        """Create a worker with the default policy and the features that `operation` needs."""
        is_tracked = operation in ("tracked", *_TOPOLOGY_HIDING_ACTIONS)
        dialogs = DialogSettings(enabled=True, capacity=2_000) if is_tracked else None
        policy = load_policy(DEFAULT_SCRIPT)
        if operation in _TOPOLOGY_HIDING_ACTIONS:
            policy = _load_policy_with_topology_hiding(directory, _TOPOLOGY_HIDING_ACTIONS[operation])
        worker = FakeWorker(
            *(directory, policy, (self.server_hostport,)),
            transaction_capacity=100_000,
            dialogs=dialogs,
            max_expires=REGISTER_EXPIRES_S,
        )
        if operation == "digest" or operation in REGISTER_TEMPLATE_BY_VENDOR:
            users = FakeUsers({f"u{i}": "secret" for i in range(self.batch_size)})
            enable_authentication(worker, users, Config(), directory)
        ring, inbox = ChangeLogRingBuffer.create(), InterProcessQueue.create()
        wake_fd = os.eventfd(0, os.EFD_NONBLOCK)
        worker.location.enable_change_log(ring, LOCATION_TABLE_ID)
        shards = CallIdToWorkerMap.create(None, 1)
        dispatch = CallToWorkerDispatcher(0, shards, [inbox], [wake_fd], worker.worker.counters)
        sockets = [DatagramSocket(self.server_socket.fileno(), 0)]
        readers = ChangeLogNotifier(ring, [])
        loop = event_loop.WorkerEventLoop(
            worker.core, sockets, dispatch, inbox, wake_fd, readers, _StubDnsResolver(), loop_io.Poller(select.epoll())
        )
        loop.sockets_being_read = loop.sockets
        return loop

    def advance_clocks(self, seconds: float) -> None:
        """Advance the worker's fake clocks by `seconds`. Reading a fake clock takes about as many
        instructions as reading a real one, so it does not distort the count.
        """
        self.now += seconds
        clock_values = {
            "monotonic": self.now,
            "time_ns": START_UNIX_TIME_MS * 1_000_000 + int(self.now * 1e9),
            "thread_time": 0.0,
        }
        clock = {name: itertools.repeat(value).__next__ for name, value in clock_values.items()}
        event_loop.time = loop_io.time = SimpleNamespace(**clock)  # type: ignore[attr-defined, assignment]
        if seconds > 1:
            self.valgrind_counter.send_request_to_valgrind(ValgrindInstructionCounter.TOGGLE_COLLECT_REQUEST)
            self.worker_event_loop.run_timers(self.now)
            self.valgrind_counter.send_request_to_valgrind(ValgrindInstructionCounter.TOGGLE_COLLECT_REQUEST)
            self.worker_event_loop.last_iteration_at = self.now

    def exchange_datagrams(self, datagrams: list[str], sender: socket.socket) -> tuple[list[str], list[str]]:
        """Send datagrams, run one loop iteration, and return what caller and callee received."""
        for text in datagrams:
            sender.sendto(text.encode(), self.server_socket.getsockname())
        self.run_profiled_loop_iteration()
        return _read_pending_datagrams(self.phone_socket), _read_pending_datagrams(self.callee_socket)

    def run_profiled_loop_iteration(self) -> None:
        """Run one iteration of the worker's event loop, and count its instructions."""
        self.valgrind_counter.send_request_to_valgrind(ValgrindInstructionCounter.TOGGLE_COLLECT_REQUEST)
        self.worker_event_loop.run_iteration()
        self.valgrind_counter.send_request_to_valgrind(ValgrindInstructionCounter.TOGGLE_COLLECT_REQUEST)

    def close(self) -> None:
        """Close all sockets."""
        for sock in (self.server_socket, self.phone_socket, self.callee_socket):
            sock.close()

    def build_request(
        self,
        method: str,
        uri: str,
        call: str,
        to_header: str,
        *,
        cseq: int = 1,
        user: str = "caller",
        headers: str = "",
        body: str = "",
    ) -> str:
        """Build a request with the headers that a typical phone sends. `call` is a name from which
        the Call-ID, From tag and branch are derived, and `user` is the From user.
        """
        return (
            f"{method} {uri} SIP/2.0\r\n"
            "Via: SIP/2.0/UDP "
            f"{self.caller_hostport};branch=z9hG4bK{method[0]}.{call}.{cseq};rport\r\n"
            f'From: "Caller" <sip:{user}@example.com>;tag=c{call}\r\nTo: {to_header}\r\n'
            f"Call-ID: c17f3-{call}@{self.caller_hostport}\r\nCSeq: {cseq} {method}\r\n{headers}"
            f"Max-Forwards: 70\r\nUser-Agent: phone/1.0\r\n"
            f"Content-Length: {len(body)}\r\n\r\n{body}"
        )

    # -- operations --------------------------------------------------------------------------------

    def send_options_batch(self, batch_number: int) -> list[str]:
        """Send a batch of OPTIONS keepalives and return the responses."""
        uri, to = f"sip:{self.server_hostport}", "<sip:ping@example.com>"
        requests = [self.build_request("OPTIONS", uri, f"{batch_number}.{i}", to) for i in range(self.batch_size)]
        return self.exchange_datagrams(requests, self.phone_socket)[0]

    def send_register_batch(
        self,
        cseq: int,
        contact_hostport: str = "",
        authorization: Callable[[int], str] = lambda i: "",
        call_id_prefix: str = "r",
    ) -> list[str]:
        """Send one REGISTER for each phone of the batch, and return the responses.

        Args:
            contact_hostport: The address in Contact; by default that of the sending socket.
            authorization: Returns the Authorization header line for a phone's index, or "".
            call_id_prefix: The start of the Call-IDs. Reusing it makes the REGISTERs refreshes.
        """
        requests = [
            self.build_request(
                *("REGISTER", "sip:example.com", f"{call_id_prefix}{i}", f'"User {i}" <sip:u{i}@example.com>'),
                cseq=cseq,
                user=f"u{i}",
                headers="Contact: "
                f"<sip:u{i}@{contact_hostport or self.caller_hostport};transport=udp>"
                f";expires={REGISTER_EXPIRES_S}\r\n"
                f"Allow: INVITE, ACK, BYE, CANCEL, OPTIONS, NOTIFY\r\n{authorization(i)}",
            )
            for i in range(self.batch_size)
        ]
        return self.exchange_datagrams(requests, self.phone_socket)[0]

    def send_registers_in_vendor_format(
        self, vendor: str, cseq: int, authorization: Callable[[int], str] = lambda i: ""
    ) -> list[str]:
        """Send a batch of REGISTERs from behind NAT in one vendor's format; return the responses."""
        requests = []
        for i in range(self.batch_size):
            substitutions = {
                "USER": f"u{i}",
                "DOMAIN": "example.com",
                "HOME": _PHONE_ADDRESS_BEHIND_NAT,
                "CSEQ": f"{cseq}",
                "TAG": f"t{i}",
                "CALL": f"c17f3{i}",
                "BRANCH": f"z9hG4bK{i}.{cseq}",
            }
            text = REGISTER_TEMPLATE_BY_VENDOR[vendor].replace("@AUTH@\r\n", authorization(i))
            for name, value in substitutions.items():
                text = text.replace(f"@{name}@", value)
            requests.append(text)
        return self.exchange_datagrams(requests, self.phone_socket)[0]

    def set_up_before_first_call(self) -> None:
        """Register the phones that are called."""
        self.send_register_batch(1, self.callee_hostport)

    def send_invites(self, batch_number: int) -> list[str]:
        """Send a batch of INVITEs and return what the callee receives."""
        headers = f"Contact: <sip:caller@{self.caller_hostport}>\r\nContent-Type: application/sdp\r\n"
        invites = [
            self.build_request(
                *("INVITE", f"sip:u{i}@example.com", f"{batch_number}.{i}", f"<sip:u{i}@example.com>"),
                headers=headers,
                body=SDP,
            )
            for i in range(self.batch_size)
        ]
        return self.exchange_datagrams(invites, self.phone_socket)[1]

    def run_call_batch(self, batch_number: int) -> list[str]:
        """Run a batch of complete calls, then advance time until all their state has expired."""
        contact = f";tag=uas\r\nContact: <sip:uas@{self.callee_hostport}>"
        responses = [
            build_response(message, status, contact, body)
            for message in self.send_invites(batch_number)
            for status, body in (("180 Ringing", ""), ("200 OK", SDP))
        ]
        answers = [
            message for message in self.exchange_datagrams(responses, self.callee_socket)[0] if " 200 OK" in message
        ]
        for method in ("ACK", "BYE"):
            in_dialog_requests = [self._build_in_dialog_request(message, method) for message in answers]
            received = self.exchange_datagrams(in_dialog_requests, self.phone_socket)[1]
        bye_oks = [build_response(message, "200 OK") for message in received]
        bye_responses = self.exchange_datagrams(bye_oks, self.callee_socket)[0]
        self.expire_calls()
        return bye_responses

    @property
    def last_status(self) -> int:
        """The status of the last response that a caller should get."""
        return 200

    def expire_calls(self) -> None:
        """Advance time until the state of all ended calls has expired."""
        for _ in range(3):  # 64*T1, plus the timers started at that point
            self.advance_clocks(TRANSACTION_EXPIRY_WAIT_S)

    def _build_in_dialog_request(self, answer: str, method: str) -> str:
        call = re.findall("c17f3-([^@]+)", answer)[0]
        uri, to = header_value(answer, "Contact")[1:-1], header_value(answer, "To")
        user = re.findall("sip:([^@]+)", header_value(answer, "From"))[0]
        cseq = int(header_value(answer, "CSeq").split()[0]) + (method != "ACK")
        is_routed = "\r\nRecord-Route" in answer
        headers = f"Route: {header_value(answer, 'Record-Route')}\r\n" if is_routed else ""
        return self.build_request(method, uri, call, to, cseq=cseq, user=user, headers=headers)


def _load_policy_with_topology_hiding(directory: Path, statement: str) -> RoutingScript:
    """Return the default policy, changed to run `statement` first for each initial request that it routes."""
    opening = "    for_us = request.is_for_us\n"
    before, after = DEFAULT_SCRIPT.read_text().split(opening)
    (path := directory / "hiding.py").write_text(f"{before}    {statement}\n{opening}{after}")
    return load_policy(path)


def open_socket(host: str) -> socket.socket:
    """Open a UDP socket on a free port of `host`."""
    sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 << 20)
    sock.bind((host, 0))
    return sock


def _read_pending_datagrams(sock: socket.socket) -> list[str]:
    datagrams = []
    while True:
        try:
            datagrams.append(sock.recv(65_535, socket.MSG_DONTWAIT).decode())
        except BlockingIOError:
            return datagrams


def header_value(message: str, name: str) -> str:
    """Return the first value of a header."""
    return re.findall(rf"^{name}: (.*)\r$", message, re.MULTILINE)[0]


def build_response(request: str, status: str, to_tag_param: str = "", body: str = "") -> str:
    """Build the callee's response; `to_tag_param` is appended to the To header."""
    lines = [line for line in request.split("\r\n") if HEADERS_TO_ECHO_PATTERN.match(line)]
    copied_lines = [line + (to_tag_param if line.startswith("To:") else "") for line in lines]
    copied_lines += ["Content-Type: application/sdp"] if body else []
    return "\r\n".join([f"SIP/2.0 {status}", *copied_lines, f"Content-Length: {len(body)}", "", body])


def run_batches(benchmark: WorkerBenchmark, operation: str, batch_count: int, warmup_batch_count: int = 2) -> None:
    """Run `warmup_batch_count` batches of `operation`, and then `batch_count` batches whose
    instructions Valgrind counts.
    """
    calls = operation not in _NON_CALL_OPERATIONS
    uri, register = "sip:example.com", benchmark.send_register_batch
    if operation in REGISTER_TEMPLATE_BY_VENDOR:
        uri = REGISTER_TEMPLATE_BY_VENDOR[operation].split()[1].replace("@DOMAIN@", "example.com")
        register = partial(benchmark.send_registers_in_vendor_format, operation)
    if calls:
        benchmark.set_up_before_first_call()
    responses = [] if calls else register(1)
    challenges = {int(re.findall(r"sip:u(\d+)@", text)[0]): parse(text.encode()) for text in responses}

    def authorization(batch_number: int) -> Callable[[int], str]:
        return lambda i: (
            policy_kit.credentials(challenges[i], "REGISTER", uri, f"u{i}", "secret", batch_number + 1) + "\r\n"
        )

    for batch_number in range(batch_count + warmup_batch_count):
        if batch_number == warmup_batch_count:
            benchmark.valgrind_counter.send_request_to_valgrind(
                ValgrindInstructionCounter.START_INSTRUMENTATION_REQUEST
            )
        if calls:
            completed = benchmark.run_call_batch(batch_number)
        elif operation == "options":
            completed = benchmark.send_options_batch(batch_number)
        elif operation == "digest" or operation in REGISTER_TEMPLATE_BY_VENDOR:
            completed = register(batch_number + 2, authorization=authorization(batch_number))
        else:  # a phone uses a new Call-ID after a power cycle
            completed = benchmark.send_register_batch(
                batch_number + 2, call_id_prefix=f"{batch_number}" if operation == "restarted" else "r"
            )
        success_count = sum(text.startswith(f"SIP/2.0 {benchmark.last_status}") for text in completed)
        if success_count != benchmark.batch_size:
            raise SystemExit(f"{operation}: {success_count} of {benchmark.batch_size} ended correctly")
    benchmark.valgrind_counter.send_request_to_valgrind(ValgrindInstructionCounter.DUMP_STATS_REQUEST)
    benchmark.valgrind_counter.send_request_to_valgrind(ValgrindInstructionCounter.STOP_INSTRUMENTATION_REQUEST)
