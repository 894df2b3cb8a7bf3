"""Gateway failover with SIPp carriers: the second gets the call if the first one fails."""

from __future__ import annotations

import os
import signal
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from loadtests.machine.ports import find_free_port
from loadtests.nodes.servers import Server
from tests.e2e.conftest import run_server
from tests.e2e.sipp_runner import Sipp

pytestmark = pytest.mark.ours

POLICY = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request):
    if request.in_dialog:
        request.relay()
    elif request.method == "OPTIONS":
        request.reply(200)
    else:
        request.record_route()
        await request.relay_to(request.uri.user)
"""
FAULTS = ("frozen", "refusing", "unavailable", "unknown", "ringing")
GATEWAY_SET_TEMPLATE = """
[gateways.{name}]
order = "listed"
silence = 3
probe = 0
[gateways.{name}.members]
{name}-north = {{ uri = "sip:{north}" }}
{name}-south = {{ uri = "sip:127.0.0.1:{south}" }}
"""


class Carriers:
    """The ports of the primary carriers, one per kind of fault, and of the backup carrier."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.north = {name: find_free_port() for name in FAULTS}
        self.south = find_free_port()

    def settings(self) -> str:
        """Return the gateway settings, with a DNS server that never responds."""
        script = self.directory / "carriers.py"
        script.write_text(POLICY)
        addresses = {name: f"127.0.0.1:{port}" for name, port in self.north.items()}
        addresses["unknown"] = "carrier.invalid"
        sets = [GATEWAY_SET_TEMPLATE.format(name=name, north=at, south=self.south) for name, at in addresses.items()]
        resolver = f'[resolver]\nnameservers = ["127.0.0.1:{find_free_port()}"]\n'
        return f'[routing]\nscript = "{script}"\n{resolver}' + "".join(sets)


@pytest.fixture(scope="module")
def carriers(tmp_path_factory: pytest.TempPathFactory) -> Carriers:
    return Carriers(tmp_path_factory.mktemp("carriers"))


@pytest.fixture(scope="module")
def server(carriers: Carriers, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    yield from run_server(tmp_path_factory.mktemp("server"), settings=carriers.settings())


def test_call_fails_over_to_next_carrier(server, carriers, tmp_path):
    to = f"{server.host}:{server.port}"
    south = Sipp(tmp_path, "uas", to, calls=4, port=carriers.south)
    frozen = Sipp(tmp_path, "uas", to, port=carriers.north["frozen"])
    busy = Sipp(tmp_path, "uas_unavailable", to, port=carriers.north["unavailable"])
    try:
        for carrier in (south, frozen, busy):
            carrier.wait_listening()
        os.kill(frozen.process.pid, signal.SIGSTOP)
        # The response timeout is set to three seconds; timer B would take 32.
        callers = [Sipp(tmp_path, "uac", to, user=name, timeout=15) for name in FAULTS[:4]]
        for caller in callers:
            caller.wait().check(1)
        south.wait().check(4)
        busy.wait().check(1)
    finally:
        for carrier in (south, frozen, busy):
            carrier.stop()


def test_no_failover_after_ringing(server, carriers, tmp_path):
    to = f"{server.host}:{server.port}"
    options = ("-d", "2000")
    north = Sipp(tmp_path, "uas_no_answer", to, port=carriers.north["ringing"], options=options)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as south:
        south.bind(("127.0.0.1", carriers.south))
        try:
            north.wait_listening()
            Sipp(tmp_path, "uac_no_answer", to, user="ringing").wait().check(1)
            north.wait().check(1)
        finally:
            north.stop()
        south.setblocking(False)
        with pytest.raises(BlockingIOError):
            south.recv(1_000)
