"""NAT keepalives are sent from the socket at which the phone registered."""

import time

import pytest

from loadtests.phones.wire import build_register
from tests.process.sip_phone import SERVER_DOMAIN
from tests.support.servers.process_harness import SETTINGS, WAIT_TIMEOUT_S, wait_for

pytestmark = pytest.mark.compiled


def test_a_phone_behind_a_nat_is_pinged(make_server):
    settings = SETTINGS.replace("[log]", "[nat]\nping = 1\n[log]")
    server = make_server(settings, "sip").start()
    with server.client() as phone, server.client() as neighbour:
        port = phone.getsockname()[1]
        register = build_register("alice", port, domain=SERVER_DOMAIN).replace(
            b"Contact: <sip:alice@127.0.0.1", b"Contact: <sip:alice@192.168.1.5"
        )
        phone.send(register)
        assert phone.recv(4_096).startswith(b"SIP/2.0 200")
        neighbour.send(build_register("bob", neighbour.getsockname()[1], domain=SERVER_DOMAIN))
        assert neighbour.recv(4_096).startswith(b"SIP/2.0 200")
        started_at = time.monotonic()
        for _ in range(3):
            ping = phone.recv(4_096)  # a connected socket accepts it only from the server's port
            assert ping.startswith(b"OPTIONS sip:alice@192.168.1.5:%d SIP/2.0\r\n" % port)
            lines = ping.split(b"\r\n")
            copied = [line for line in lines if line.startswith((b"Via", b"From", b"To", b"C"))]
            phone.send(b"\r\n".join([b"SIP/2.0 404 Not Found", *copied, b"", b""]))
        # with the default interval the second ping would take longer
        assert time.monotonic() - started_at < WAIT_TIMEOUT_S
        neighbour.settimeout(0.1)
        with pytest.raises(TimeoutError):
            neighbour.recv(4_096)
        wait_for(lambda: server.ctl("get_statistics", "nat_pings")["sipherd:nat_pings"] >= 3)
    assert "malformed" not in server.log
