"""A real server wakes a suspended mobile app with a push notification for a call."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator

import pytest

from loadtests.machine.ports import find_free_port
from loadtests.nodes.servers import Sipherd, wait_until
from loadtests.phones.phone import WAIT_TIMEOUT_S, Phone
from loadtests.phones.push_service import FakePushService
from tests.e2e.conftest import run_server
from tests.support.servers.push_service import TOPIC, App
from tests.support.servers.worker_restart import replace_workers
from tests.support.streams.pki import certificate

pytestmark = pytest.mark.ours


@pytest.fixture(scope="module")
def service() -> Iterator[FakePushService]:
    with FakePushService() as service:
        yield service


@pytest.fixture(scope="module")
def port() -> int:
    return find_free_port()


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory, service: FakePushService, port: int) -> Iterator[Sipherd]:
    directory = tmp_path_factory.mktemp("waking")
    path, key = certificate(directory, "sip.test")
    settings = f"""
[tls]
certificate = "{path}"
key = "{key}"
[push]
url = "{service.url}"
"""
    yield from run_server(directory, stream_listen_addresses={"tls": [f"127.0.0.1:{port}"]}, settings=settings)


def sleep(app: App, server: Sipherd) -> None:
    """Close the connection, as a phone does for an app in the background."""
    app.sock.close()
    name = "sipherd:streams_open"
    assert wait_until(lambda: server.statistics(name)[name] == 0, WAIT_TIMEOUT_S)


def wake(app: App) -> None:
    """Reconnect the app from a new port and check the response to its REGISTER."""
    response = app.wake_up()
    assert "00fc13ad" not in response
    assert 'Feature-Caps: *;+sip.pns="apns";+sip.pnsreg="130"' in response


def expect_push(app: App, service: FakePushService) -> None:
    """Assert that the next push notification announces a call to this app."""
    push = service.received_pushes.get(timeout=WAIT_TIMEOUT_S)
    assert (push["event"], push["provider"], push["param"]) == ("call", "apns", TOPIC)
    assert push["prid"] == f"00fc13ad-{app.user}"


@pytest.mark.parametrize("answerer", ["app", "desk"])
def test_app_and_desk_phone_ring_and_one_answers(server, port, service, answerer):
    server_address = (server.host, server.port)
    user = f"both-{answerer}"
    with (
        App(user, (server.host, port), "TLS") as app,
        Phone(user, server_address) as desk,
        Phone("caller", server_address) as caller,
    ):
        wake(app)
        desk.register()
        sleep(app, server)
        invite = caller.build_invite(user)
        caller.send(invite)
        at_desk = desk.expect(method="INVITE")
        desk.respond(at_desk, 180, "Ringing")
        caller.expect(180)
        expect_push(app, service)
        wake(app)
        at_app = app.expect_invite()
        assert "00fc13ad" not in at_app.data.decode()
        app.respond(at_app, 180, "Ringing")
        caller.expect(180)
        phone, stops = (app, desk) if answerer == "app" else (desk, app)
        phone.respond(at_app if answerer == "app" else at_desk, 200, "OK")
        caller.acknowledge(invite)
        phone.expect(method="ACK")
        stops.respond(stops.expect(method="CANCEL"), 200, "OK")
        stops.respond(at_desk if answerer == "app" else at_app, 487, "Request Terminated")
        stops.expect(method="ACK")
        assert "00fc13ad" not in server.log


def reload(server: Sipherd) -> None:
    """Reload the configuration and wait until it has been applied."""
    name = "sipherd:reloads"
    before = server.statistics(name)[name]
    os.kill(server.pid, signal.SIGHUP)
    assert wait_until(lambda: server.statistics(name)[name] > before, WAIT_TIMEOUT_S)


@pytest.mark.parametrize("disturb", [replace_workers, reload])
def test_app_rings_once_despite_crash_or_reload_after_push(server, port, service, disturb):
    server_address = (server.host, server.port)
    with App("orphan", (server.host, port), "TLS") as app, Phone("caller", server_address) as caller:
        wake(app)
        sleep(app, server)
        invite = caller.build_invite("orphan")
        caller.send(invite)
        caller.expect(100, skip=())
        expect_push(app, service)
        disturb(server)
        wake(app)
        packet = app.expect_invite()
        app.respond(packet, 200, "OK")
        caller.acknowledge(invite)
        app.expect(method="ACK")
        app.expect_nothing()
        assert service.received_pushes.empty()
