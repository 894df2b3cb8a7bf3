"""The counters of real workers appear in `get_statistics`."""

from __future__ import annotations

import socket

import pytest

from tests.support.servers.process_harness import SETTINGS, wait_for

pytestmark = pytest.mark.compiled

STATISTICS = ("inuse_transactions", "retransmission_req_T1_1", "dns_queries", "dns_failures")
SCRIPT = """
import sipherd

@sipherd.on_every_request
async def route(request):
    request.relay(request.uri)
"""


def message(host: str, call_id: str, port: int) -> bytes:
    return (
        f"MESSAGE sip:x@{host} SIP/2.0\r\n"
        f"Via: SIP/2.0/UDP 127.0.0.1:{port};branch=z9hG4bK{call_id}\r\n"
        "From: <sip:a@127.0.0.1>;tag=a\r\nTo: <sip:b@127.0.0.1>\r\n"
        f"Call-ID: {call_id}\r\nCSeq: 1 MESSAGE\r\nContent-Length: 0\r\n\r\n"
    ).encode()


def test_transaction_and_dns_counters_are_reported(make_server):
    with (
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as silent,
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as dns,
    ):
        silent.bind(("127.0.0.1", 0))
        dns.bind(("127.0.0.1", 0))
        settings = f'[resolver]\ntimeout_seconds = 0.1\nnameservers = ["127.0.0.1:{dns.getsockname()[1]}"]\n'
        server = make_server(SETTINGS + settings, "sip", SCRIPT).start()
        with server.client() as client:
            port = client.getsockname()[1]
            client.send(message(f"127.0.0.1:{silent.getsockname()[1]}", "one", port))
            client.send(message("gw.example.net:5060", "two", port))

            def counted() -> list[int]:
                statistics = server.ctl("get_statistics", *STATISTICS)
                return [statistics[name] for name in sorted(statistics)]

            # sipherd:dns_failures, sipherd:dns_queries, tm:inuse…, tm:retransmission…
            wait_for(lambda: counted() == [1, 1, 3, 1])
            # an unresolvable host is an internal 503, sent as 500
            assert b" 500 " in client.recv(4_096).splitlines()[0]
