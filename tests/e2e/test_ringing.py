"""The policy's ring timeout still applies after all workers are killed."""

from __future__ import annotations

from contextlib import closing

import pytest

from loadtests.nodes.servers import Sipherd, wait_for
from loadtests.phones.phone import WAIT_TIMEOUT_S, Phone
from proxy.shm.arena import Arena
from proxy.shm.location_table import LocationTable
from tests.e2e.conftest import run_server
from tests.support.servers.worker_restart import replace_workers

pytestmark = pytest.mark.ours

POLICY = '''"""Phones ring for a few seconds, then the voicemail takes the call."""
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request: sipherd.Request) -> None:
    if request.method == "REGISTER":
        request.save()
    elif request.method == "OPTIONS":
        request.reply(200, "OK")
    elif request.in_dialog:
        request.relay()
    else:
        request.record_route()
        outcome = await request.relay(request.lookup(), timeout=5)
        if outcome.status == 408:
            await request.relay(request.lookup("sip:voicemail@example.com"))
'''


def wait_until_stored(server: Sipherd) -> None:
    """Wait until a ringing request has been stored for recovery, which takes a second."""
    arena = Arena.open_shared(str(server.runtime_dir / "waking.table"))
    with closing(arena):
        table = LocationTable.from_shared_memory(arena)
        wait_for(lambda: table.count)


def test_voicemail_timeout_survives_worker_crash(tmp_path):
    (tmp_path / "policy.py").write_text(POLICY)
    settings = '[routing]\nscript = "policy.py"\n'
    for server in run_server(tmp_path, settings=settings):
        assert isinstance(server, Sipherd)
        server_address = (server.host, server.port)
        with Phone("bob", server_address) as bob, Phone("voicemail", server_address) as voicemail:
            bob.register()
            voicemail.register()
            with Phone("caller", server_address) as caller:
                invite = caller.build_invite("bob")
                caller.send(invite)
                packet = bob.expect(method="INVITE")
                bob.respond(packet, 180, "Ringing")
                caller.expect(180)
                bob.discard_received()  # discard timer A retransmissions on a slow machine
                wait_until_stored(server)
                bob.expect_nothing()
                replace_workers(server)
                # looks like a retransmission to the phone
                assert bob.receive_raw(WAIT_TIMEOUT_S) == packet.data
                bob.respond(packet, 180, "Ringing")
                bob.expect(method="CANCEL")
                bob.respond(packet, 487, "Request Terminated")
                voicemail_invite = voicemail.expect(method="INVITE")
                voicemail.respond(voicemail_invite, 200, "OK")
                caller.acknowledge(invite)
                voicemail.expect(method="ACK")
