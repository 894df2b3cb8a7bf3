"""Call pickup of an external call works whichever workers own the two calls."""

from __future__ import annotations

import pytest

from loadtests.phones.phone import SAMPLE_AUDIO_SDP, Phone
from tests.support.servers.process_harness import SETTINGS

pytestmark = pytest.mark.compiled

ROUNDS = 8  # with three workers
POLICY = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request):
    if request.in_dialog:
        request.relay()
    elif request.method == "REGISTER":
        request.save()
    elif not request.uri.user.startswith("*8"):
        request.record_route()
        request.relay(request.lookup())
    elif not await request.pick_up(request.uri.user[2:]):
        request.reply(404)
"""


def test_external_call_is_picked_up_across_workers(make_server, tmp_path):
    (tmp_path / "policy.py").write_text(POLICY)
    settings = SETTINGS.replace("[node]", '[node]\ndomains = ["example.com"]')
    settings += f'\n[dialog]\nenabled = true\n[routing]\nscript = "{tmp_path}/policy.py"\n'
    server = make_server(settings, "sip").start()
    at = ("127.0.0.1", server.port)
    with Phone("carrier", at) as carrier, Phone("bob", at) as bob, Phone("carol", at) as carol:
        bob.register()
        carol.register()
        for _ in range(ROUNDS):
            invite = carrier.build_invite("bob")
            carrier.send(invite)
            ringing = bob.expect(method="INVITE")
            bob.respond(ringing, 180, "Ringing")
            carrier.expect(180, "INVITE")
            own = carol.build_invite("*8bob")
            carol.send(own)
            carol.expect(180, "INVITE")
            pickup_invite = carol.expect(method="INVITE")
            assert pickup_invite.get("Call-ID") == ringing.get("Call-ID")
            assert pickup_invite.get("Replaces").partition(";")[0] in own
            carol.respond(pickup_invite, 200, "OK", body=SAMPLE_AUDIO_SDP)
            carrier.acknowledge(invite)
            carol.expect(method="ACK")
            carol.cancel(own)
            ended = carol.expect(487, "INVITE", skip=(100, 180, 200))
            carol.send_ack_for_failure(own, ended)
            bob.respond(bob.expect(method="CANCEL"), 200, "OK")
            bob.respond(ringing, 487, "Request Terminated")
            bob.expect(method="ACK")
            for phone in (carrier, bob, carol):
                phone.discard_received()
