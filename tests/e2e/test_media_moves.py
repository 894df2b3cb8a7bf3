"""A running server moves calls between real rtpengines, and their RTP follows."""

from __future__ import annotations

import re
import shutil
import subprocess
from contextlib import ExitStack
from functools import partial

import pytest

from loadtests.nodes.cdr_file import read_cdr_file
from loadtests.nodes.rtpengine import SECOND_RELAY_HOST, Rtpengine
from loadtests.nodes.servers import Sipherd, wait_until
from loadtests.phones.phone import Phone, hang_up
from loadtests.phones.rtp_endpoint import RtpEndpoint, relay_settings

pytestmark = [pytest.mark.ours, pytest.mark.skipif(not shutil.which("rtpengine"), reason="rtpengine is missing")]

POLICY = """
import sipherd

@sipherd.on_request("REGISTER")
async def register(request):
    request.save()

@sipherd.on_request("INVITE")
async def call(request):
    request.anchor_media(codecs=("PCMA",))
    request.relay(request.lookup())
"""


def accept_offer(phone, rtp, payload_type):
    invite = phone.expect(method="INVITE")
    assert re.search(rf"RTP/AVP[ \d]* {payload_type}\b", invite.body)
    rtp.set_remote_from_sdp(invite)
    phone.respond(invite, 200, "OK", body=rtp.sdp.replace("AVP 0 8", f"AVP {payload_type}"))
    return invite


def test_transcoded_call_follows_commands_a_crash_and_a_nat_rebinding(tmp_path):
    (tmp_path / "policy.py").write_text(POLICY)
    with ExitStack() as stack:
        relays = [stack.enter_context(each) for each in (Rtpengine(tmp_path), Rtpengine(tmp_path, SECOND_RELAY_HOST))]
        server = stack.enter_context(Sipherd(tmp_path, settings=relay_settings(*relays) + "handover = true\n"))
        alice, bob = (stack.enter_context(Phone(user, (server.host, server.port))) for user in ("alice", "bob"))
        speaker, listener, rebound = endpoints = [RtpEndpoint(mark) for mark in (b"a", b"b", b"b")]
        for rtp in endpoints:
            stack.callback(rtp.sock.close)
        bob.register()
        alice.send(invite := alice.build_invite("bob", body=speaker.sdp.replace("AVP 0 8", "AVP 0")))
        call = invite, accept_offer(bob, listener, 8), alice.acknowledge(invite)
        bob.expect(method="ACK")
        first, second = relays if relays[0].active_call_ids() else relays[::-1]

        def expect_move(relay):
            for phone, rtp, payload_type in ((bob, listener, 8), (alice, speaker, 0)):
                accept_offer(phone, rtp, payload_type)
                phone.expect(method="ACK")
                assert rtp.to[0] == relay.host
            for _ in range(10):  # otherwise the new relay would seem to receive no RTP, and the call would return
                speaker.send_rtp(), listener.send_rtp()
            assert wait_until(lambda: {"url": f"udp:{relay.address}", "calls": 1, "moving": 0} in list_calls(), 20)
            assert wait_until(lambda: listener.next_type() < 0, 20, 0)
            for _ in range(10):  # a party that stops after its first packets would get the offer again
                listener.send_rtp()
                assert wait_until(lambda: speaker.send_rtp() or listener.next_type() == 8, 20, 0)

        list_calls = partial(server.ctl, "rtpengine_calls")
        assert server.ctl("rtpengine_move", url=f"udp:{first.address}")["moving"] == 1
        expect_move(second)
        assert wait_until(lambda: not first.active_call_ids(), 20)
        refused = server.run_command("ctl", "-c", str(server.config_path), "rtpengine_move", second.address)
        assert "no other rtpengine" in refused.stderr
        refused = server.run_command("ctl", "-c", str(server.config_path), "rtpengine_move", *[second.address] * 2)
        assert "cannot move to the rtpengine that is to be emptied" in refused.stderr
        server.ctl("rtpengine_enable", url=first.address, enable="1")
        assert server.ctl("rtp_relay_update", engine="rtpengine", new_node=f"udp:{first.address}") == "OK"
        expect_move(first)
        first.freeze()
        expect_move(second)

        wait_until(listener.send_rtp, 4.5, 0.05)  # rtpengine learns addresses freely for three seconds
        rebound.to = listener.to
        assert wait_until(lambda: rebound.send_rtp() or speaker.send_rtp() or rebound.next_type() == 8, 20, 0)
        hang_up(alice, alice, bob, call)
        assert wait_until(lambda: read_cdr_file(tmp_path / "cdr"), 20, 0.1)
        (cdr,) = read_cdr_file(tmp_path / "cdr")
        media = cdr["media"]
        assert [move["cause"] for move in media["moves"]] == ["command", "command", "relay_unreachable"]
        assert media["seconds_without_relay"] > 0.7
        assert (
            "without a media relay"
            in server.run_command("ctl", "-c", str(server.config_path), "history", "alice").stdout
        )


RTPENGINES_WITHOUT_SECURITY_UPDATE = ("10.5.3.5-1", "12.5.1.31-1")  # as released with Debian 12 and 13


def test_party_of_a_lost_session_does_not_take_over_the_call_that_has_its_port(tmp_path, request):
    version = subprocess.run(["rtpengine", "--version"], capture_output=True, text=True, check=False)
    if (version.stdout + version.stderr).split()[-1] in RTPENGINES_WITHOUT_SECURITY_UPDATE:
        request.applymarker(pytest.mark.xfail(reason="this rtpengine lacks the fix of CVE-2025-53399", strict=True))
    (tmp_path / "policy.py").write_text(POLICY.replace('codecs=("PCMA",)', ""))
    with ExitStack() as stack:
        relay = stack.enter_context(Rtpengine(tmp_path))
        server = stack.enter_context(Sipherd(tmp_path, settings=relay_settings(relay)))
        alice, bob = (stack.enter_context(Phone(user, (server.host, server.port))) for user in ("alice", "bob"))
        caller, callee, stray = endpoints = [RtpEndpoint(mark) for mark in (b"a", b"b", b"x")]
        for rtp in endpoints:
            stack.callback(rtp.sock.close)
        bob.register()
        alice.send(invite := alice.build_invite("bob", body=caller.sdp))
        accept_offer(bob, callee, 0)
        caller.set_remote_from_sdp(alice.acknowledge(invite))
        stray.to = caller.to
        caller.send_rtp()
        wait_until(stray.send_rtp, 4.5, 0.05)  # by default, the last sender of the first three seconds wins
        assert wait_until(lambda: callee.send_rtp() or caller.next_type() == 0, 20, 0)
        assert stray.next_type() < 0
