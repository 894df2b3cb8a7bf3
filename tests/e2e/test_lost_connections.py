"""Phones that lose their TCP connection during a call and reconnect."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from loadtests.machine.ports import find_free_port
from loadtests.nodes.servers import Sipherd
from loadtests.phones.phone import establish_call, hang_up
from tests.e2e.conftest import run_server
from tests.support.servers.stream_phone import StreamPhone

pytestmark = pytest.mark.ours


@pytest.fixture(scope="module", params=[False, True], ids=["plain", "tracked"])
def server(tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest) -> Iterator[tuple[Sipherd, int]]:
    port = find_free_port()
    settings = "[dialog]\nenabled = true\n" if request.param else ""
    directory = tmp_path_factory.mktemp("lost")
    for server in run_server(directory, stream_listen_addresses={"tcp": [f"127.0.0.1:{port}"]}, settings=settings):
        yield server, port


def reconnect(phone: StreamPhone) -> None:
    """Close the connection, reconnect and register again."""
    phone.sock.close()
    phone.connect()
    phone.register()


def break_connection(lost: str, node: Sipherd, caller: StreamPhone, callee: StreamPhone) -> None:
    """Reconnect the caller or the callee, or restart the server and reconnect both."""
    if lost == "server":  # to the phones this looks like a virtual IP failover
        node.kill_all_processes()
        node.start()
    for name, phone in (("caller", caller), ("callee", callee)):
        if lost in (name, "server"):
            reconnect(phone)


@pytest.mark.parametrize("lost", ["caller", "callee", "server"])
@pytest.mark.parametrize("ends", ["caller", "callee"])
def test_bye_reaches_reconnected_phone(server: tuple[Sipherd, int], lost: str, ends: str) -> None:
    node, port = server
    with (
        StreamPhone(f"{lost}-{ends}-caller", ("127.0.0.1", port)) as caller,
        StreamPhone(f"{lost}-{ends}-callee", ("127.0.0.1", port)) as callee,
    ):
        caller.register()
        callee.register()
        call = establish_call(caller, callee)
        break_connection(lost, node, caller, callee)
        hang_up(caller if ends == "caller" else callee, caller, callee, call)


@pytest.mark.parametrize("lost", ["caller", "callee", "server"])
def test_server_generated_bye_reaches_reconnected_phone(server: tuple[Sipherd, int], lost: str) -> None:
    node, port = server
    if "[dialog]" not in node.config_path.read_text():
        pytest.skip("it does not know of calls")
    with (
        StreamPhone(f"{lost}-ended-caller", ("127.0.0.1", port)) as caller,
        StreamPhone(f"{lost}-ended-callee", ("127.0.0.1", port)) as callee,
    ):
        caller.register()
        callee.register()
        _, packet, _ = establish_call(caller, callee)
        break_connection(lost, node, caller, callee)
        node.ctl("dlg_end_dlg", dialog_id=packet.get("Call-ID"))
        for phone in (caller, callee):
            phone.respond(phone.expect(method="BYE"), 200, "OK")
