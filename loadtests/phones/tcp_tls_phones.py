"""Simulated TCP and TLS phones for load tests. All phones perform the same operation, such as
registering or calling, at the same time.
"""

from __future__ import annotations

import re
import socket
import ssl
import time
from itertools import count
from typing import Any

from loadtests.machine import processes
from loadtests.nodes.servers import DOMAIN, Server
from loadtests.phones.wire import build_request

PHONE_COUNT = 128
_IDLE_PHONE_COUNT = 1_000
WAIT_TIMEOUT_S = 5.0
END_OF_HEADERS = b"\r\n\r\n"
_unique_id_counter = count()  # unique users, so that contacts from earlier runs do not interfere


def insecure_tls_context() -> ssl.SSLContext:
    """Return a TLS client context that accepts any certificate and resumes no session."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_ecdh_curve("prime256v1")  # openssl.cnf may prefer P-384, whose cost would hide the server's own
    return context


class TcpTlsPhone:
    """A phone with one TCP or TLS connection. It assumes that messages have no body."""

    tls_session: ssl.SSLSession | None = None  # TLS session to resume

    def __init__(self, port: int, tls_context: ssl.SSLContext | None) -> None:
        self.user, self.port, self.tls_context = f"c{next(_unique_id_counter)}", port, tls_context
        self.transport = "TCP" if tls_context is None else "TLS"
        self.cseq = 0
        self.buffer = b""
        self.connect()

    def connect(self) -> None:
        tcp_socket = socket.create_connection(("127.0.0.1", self.port), timeout=WAIT_TIMEOUT_S)
        tcp_socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.sock = tcp_socket
        if self.tls_context:
            self.sock = self.tls_context.wrap_socket(tcp_socket, session=self.tls_session)
        self.address = "{}:{}".format(*self.sock.getsockname()[:2])
        self.contact = f"<sip:{self.user}@{self.address};transport={self.transport.lower()}>"

    def expect_message(self, prefix: bytes) -> str:
        """Return the next message, which must start with `prefix`; skip provisional responses."""
        while True:
            while (end := self.buffer.find(END_OF_HEADERS) + len(END_OF_HEADERS)) < len(END_OF_HEADERS):
                data = self.sock.recv(65_536)
                if not data:
                    raise ConnectionResetError(f"{self.user} was disconnected")
                self.buffer += data
            message, self.buffer = self.buffer[:end], self.buffer[end:]
            if message.startswith(prefix):
                return message.decode()
            if not message.startswith(b"SIP/2.0 1"):
                raise AssertionError(f"{self.user} expected {prefix!r}, got {message!r}")

    def send_request(self, method: str, uri: str, to: str, call: str, extra_headers: str = "") -> None:
        self.cseq += method != "ACK"
        via = f"SIP/2.0/{self.transport} {self.address};branch=z9hG4bK{call}.{self.cseq}{method}"
        names = f"<sip:{self.user}@{DOMAIN}>;tag={self.user}", to
        extra_headers = f"Contact: {self.contact}\r\n{extra_headers}"
        text = build_request(self, method, uri, call, self.cseq, *names, extra_headers, via=via)
        self.sock.sendall(text.encode())

    def send_response(self, request: str, status: str) -> None:
        copied_headers = "\n".join(re.findall(r"(?m)^(?:Via|From|Call-ID|CSeq|Record-Route): .*\r$", request))
        to = re.findall(r"(?m)^To: (.*)\r$", request)[0]
        tag = "" if ";tag=" in to else f";tag={self.user}"
        self.sock.sendall(
            f"SIP/2.0 {status}\r\n{copied_headers}\nTo: {to}{tag}\r\nContact: {self.contact}\r\n"
            "Content-Length: 0\r\n\r\n".encode()
        )


def register_all_phones(phones: list[TcpTlsPhone]) -> int:
    """Register all phones and return their number."""
    for phone in phones:
        from_header = f"<sip:{phone.user}@{DOMAIN}>"
        phone.send_request("REGISTER", f"sip:{DOMAIN}", from_header, phone.user, "Expires: 3600\r\n")
    for phone in phones:
        phone.expect_message(b"SIP/2.0 200")
    return len(phones)


def _call_in_pairs(phones: list[TcpTlsPhone]) -> int:
    """Make one complete call from each phone in the first half to one in the second."""
    half = len(phones) // 2
    pairs = list(zip(phones[:half], phones[half:], strict=True))
    calls = [f"{caller.user}-{caller.cseq}" for caller, _ in pairs]
    for (caller, callee), number in zip(pairs, calls, strict=True):
        uri = f"sip:{callee.user}@{DOMAIN}"
        caller.send_request("INVITE", uri, f"<{uri}>", number)
    for _, callee in pairs:
        invite = callee.expect_message(b"INVITE")
        callee.send_response(invite, "180 Ringing")
        callee.send_response(invite, "200 OK")
    routes = []
    for (caller, _), number in zip(pairs, calls, strict=True):
        caller.expect_message(b"SIP/2.0 180")
        answer = caller.expect_message(b"SIP/2.0 200")
        to = re.findall(r"(?m)^To: (.*)\r$", answer)[0]
        target = re.findall(r"(?m)^Contact: <(.*)>\r$", answer)[0]
        record_routes = re.findall(r"(?m)^Record-Route: (.*)\r$", answer)
        route_headers = "".join(f"Route: {route}\r\n" for route in reversed(record_routes))
        routes.append((target, to, number, route_headers))
        caller.send_request("ACK", target, to, number, route_headers)
    for (caller, callee), route in zip(pairs, routes, strict=True):
        callee.expect_message(b"ACK")
        caller.send_request("BYE", *route)
    for _, callee in pairs:
        callee.send_response(callee.expect_message(b"BYE"), "200 OK")
    for caller, _ in pairs:
        caller.expect_message(b"SIP/2.0 200")
    return half


def _reconnect_all_phones(phones: list[TcpTlsPhone]) -> int:
    """Close and reopen the connection of every phone."""
    for phone in phones:
        phone.sock.close()
        phone.connect()
    return len(phones)


def resume_tls_sessions(phones: list[TcpTlsPhone]) -> int:
    """Reconnect every phone with TLS session resumption, and return the number of phones. They use
    TLS 1.2 with a session ticket, as desk phones do.
    """
    for phone in phones:
        if phone.tls_session is None:
            assert phone.tls_context is not None
            phone.tls_context.maximum_version = ssl.TLSVersion.TLSv1_2
            phone.sock.close()
            phone.connect()
        assert isinstance(phone.sock, ssl.SSLSocket)
        phone.tls_session = phone.sock.session
    return _reconnect_all_phones(phones)


BENCHMARK_OPERATION_BY_NAME = {
    "refresh": register_all_phones,
    "call": _call_in_pairs,
    "connect": _reconnect_all_phones,
    "return": resume_tls_sessions,
}


def _measure_idle_tls_memory(server: Server, port: int) -> dict[str, Any]:
    """Measure the server's memory per idle TLS connection, in kB.

    The value is returned as `server_cpu_us`, so that it fits into the table of CPU costs.
    """
    context = insecure_tls_context()
    stream_phones = [TcpTlsPhone(port, context) for _ in range(PHONE_COUNT)]
    register_all_phones(stream_phones)
    pss_before = processes.pss_bytes(server.pid)
    rounds = []
    for _ in range(_IDLE_PHONE_COUNT):  # one at a time, because a server closes a connection that stays silent
        rounds.append(TcpTlsPhone(port, context))
        register_all_phones(rounds[-1:])
    pss_growth = processes.pss_bytes(server.pid) - pss_before
    for phone in (*stream_phones, *rounds):
        phone.sock.close()
    return {"server_cpu_us": pss_growth / _IDLE_PHONE_COUNT / 1_000, "per_second": 0.0}


def run_tcp_tls_benchmark(server: Server, mode: str, seconds: float) -> dict[str, Any]:
    """Run one benchmark; `mode` is "tls refresh", "tcp call", "tls memory" and so on."""
    transport, operation_name = mode.split()
    port = server.tcp_port + (transport == "tls")
    # not in a warm-up run, because the memory it frees would be reused
    if operation_name == "memory":
        return _measure_idle_tls_memory(server, port) if seconds >= 1 else {}
    context = insecure_tls_context() if transport == "tls" else None
    phones = [TcpTlsPhone(port, context) for _ in range(PHONE_COUNT)]
    register_all_phones(phones)
    if operation_name == "return":  # obtain the session tickets first
        resume_tls_sessions(phones)
    operation_count = 0
    cpu_before = processes.tree_cpu_seconds(server.pid)
    started_at = time.monotonic()
    while time.monotonic() - started_at < seconds:
        operation_count += BENCHMARK_OPERATION_BY_NAME[operation_name](phones)
    cpu_s = processes.tree_cpu_seconds(server.pid) - cpu_before
    elapsed_s = time.monotonic() - started_at
    for phone in phones:
        phone.sock.close()
    return {"server_cpu_us": 1e6 * cpu_s / operation_count, "per_second": operation_count / elapsed_s}
