"""Calls between phones on different transports, through a real server."""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import suppress

import pytest

from loadtests.machine.ports import find_free_port
from loadtests.nodes.servers import Sipherd, wait_until
from loadtests.phones.baresip import Baresip, call_and_check_audio
from loadtests.phones.phone import Phone, make_two_calls
from loadtests.phones.wire import ReceivedSipMessage
from tests.e2e.conftest import run_server
from tests.support.servers.stream_phone import StreamPhone
from tests.support.streams.pki import certificate

pytestmark = pytest.mark.ours
TRANSPORTS = ("TCP", "TLS", "WS", "WSS")
KILL_COUNT = 10


@pytest.fixture(scope="module")
def ports() -> dict[str, int]:
    return {transport: find_free_port() for transport in TRANSPORTS}


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory, ports: dict[str, int]) -> Iterator[Sipherd]:
    directory = tmp_path_factory.mktemp("transports")
    path, key = certificate(directory, "sip.test")
    streams = {name.lower(): [f"127.0.0.1:{port}"] for name, port in ports.items()}
    settings = f'[tls]\ncertificate = "{path}"\nkey = "{key}"\n'
    yield from run_server(directory, stream_listen_addresses=streams, settings=settings)


@pytest.mark.parametrize("scheme", ["sip", "sips"])
@pytest.mark.parametrize("transport", TRANSPORTS)
def test_calls_between_stream_transport_and_udp(server, ports, transport, scheme):
    with (
        StreamPhone(f"s{transport.lower()}", ("127.0.0.1", ports[transport]), transport) as one,
        Phone(f"u{transport.lower()}", (server.host, server.port)) as other,
    ):
        one.contact = one.contact.replace("sip:", f"{scheme}:")
        one.register()
        other.register()
        make_two_calls(one, other)
        make_two_calls(other, one)


@pytest.mark.parametrize("transport", TRANSPORTS)
def test_malformed_request_gets_400_on_same_connection(server, ports, transport):
    with StreamPhone("odd", ("127.0.0.1", ports[transport]), transport) as phone:
        request = phone.build_request("OPTIONS")
        phone.send(request.replace("CSeq: ", "CSeq: x"))
        assert phone.expect(400).start_line.startswith("SIP/2.0 400 CSeq")
        phone.send(request.replace(".invalid;", ".invalid;;=;", 1))
        assert f"/{transport} odd.invalid;;=;" in phone.expect(400).get("Via")
        phone.register()  # on the same connection


@pytest.mark.parametrize("transport", ["tcp", "tls"])
def test_softphones_on_stream_and_udp_have_two_way_audio(server, ports, tmp_path, transport):
    """One softphone uses TCP or TLS, the other UDP."""
    one = Baresip(tmp_path / "one", "one", ports[transport.upper()], transport=transport)
    other = Baresip(tmp_path / "other", "other", server.port, tone=700.0)
    try:
        one.wait_registered()
        other.wait_registered()
        call_and_check_audio(one, other)
        call_and_check_audio(other, one)
    finally:
        one.stop()
        other.stop()


def test_tcp_requests_get_responses_despite_killed_workers(server, ports):
    """Phones never retransmit over TCP, so no response may be lost in a crash."""
    killer = WorkerKiller(server)
    with (
        StreamPhone("patient", ("127.0.0.1", ports["TCP"])) as caller,
        Phone("callee", (server.host, server.port)) as callee,
        killer,
    ):
        callee.register()
        for number in range(10_000):
            if number >= 30 and killer.killed >= KILL_COUNT:
                break
            caller.register(call_id=f"killed-{number}")
            caller.send(caller.build_invite("callee"))
            # The ACK for the previous 486 may come late, or be lost with its worker.
            packet = callee.receive_matching(lambda each: each.method == "INVITE")
            assert packet is not None
            assert receives_486(caller, callee, packet)
            callee.discard_received()
            caller.discard_received()
    assert killer.killed >= KILL_COUNT


def receives_486(caller: Phone, callee: Phone, invite: ReceivedSipMessage) -> bool:
    """Return True once the caller gets the 486, retransmitting it (RFC 3261 §17.2.1).

    A killed worker may lose a copy.
    """
    for timeout_s in (0.5, 1.0, 2.0, 4.0, 4.0, 4.0):
        callee.respond(invite, 486, "Busy Here")
        with suppress(AssertionError):
            caller.expect(486, "INVITE", timeout_s)
            return True
    return False


class WorkerKiller:
    """Kills a worker ten times a second."""

    def __init__(self, server: Sipherd) -> None:
        self.server, self.killed = server, 0
        self.over = threading.Event()
        self.thread = threading.Thread(target=self.run)

    def run(self) -> None:
        while not self.over.wait(0.1):
            for pid in self.server.worker_pids()[self.killed % 2 : self.killed % 2 + 1]:
                os.kill(pid, signal.SIGKILL)
                self.killed += 1

    def __enter__(self) -> None:
        self.thread.start()

    def __exit__(self, *_: object) -> None:
        self.over.set()
        self.thread.join()


def test_an_upgrade_keeps_connections(server, ports):
    with StreamPhone("lasting", ("127.0.0.1", ports["TLS"]), "TLS") as phone:
        phone.register()
        assert server.process is not None
        server.process.send_signal(signal.SIGUSR2)
        deadline = time.monotonic() + 60
        while "took over" not in server.log:
            assert time.monotonic() < deadline, server.log[-3000:]
            assert "refused" not in server.log, server.log[-3000:]
            time.sleep(0.05)
        phone.register()
        with StreamPhone("later", ("127.0.0.1", ports["TCP"])) as other:
            other.register()
    # Until then a command may reach the old version as it exits.
    assert wait_until(lambda: " upgraded version=" in server.log, 60), server.log[-3000:]
    assert server.ctl("streams_list") is not None


def test_control_commands_list_and_close_connections(server, ports):
    with StreamPhone("listed", ("127.0.0.1", ports["WSS"]), "WSS") as phone:
        phone.register()
        (row,) = server.ctl("streams_list", transport="wss")
        assert row["registered"]
        assert row["address"].startswith("127.0.0.1:")
        server.ctl("streams_close", flow=row["flow"])
        assert phone.receive_raw(20) is None
        assert server.ctl("streams_list", transport="wss") == []
    # After an upgrade, the new process takes the gauge over at its next certificate check.
    gauge = "sipherd:certificate_days_left"
    assert wait_until(lambda: server.statistics(gauge) == {gauge: 29}, 20), server.statistics(gauge)
