"""Transfers with relays behind 1:1 NAT without hairpinning: only the phones reach the advertised addresses."""

from __future__ import annotations

import shutil
from contextlib import ExitStack

import pytest

from loadtests.machine.ports import unique_loopback_address
from loadtests.nodes.rtpengine import HOST, SECOND_RELAY_HOST, Rtpengine
from loadtests.nodes.servers import Sipherd, wait_until
from loadtests.phones.rtp_endpoint import RtpEndpoint, relay_settings
from tests.support.servers.anchored_call import POLICY, Call, list_received
from tests.support.workers.child_fixtures import is_readable

pytestmark = [pytest.mark.ours, pytest.mark.skipif(not shutil.which("rtpengine"), reason="rtpengine is missing")]

LOCAL_BY_ADVERTISED = {unique_loopback_address(3): HOST, unique_loopback_address(4): SECOND_RELAY_HOST}


class OutsideEndpoint(RtpEndpoint):
    """A party whose packets pass the NAT. It must never be given a local address."""

    def set_remote_from_sdp(self, message) -> None:
        super().set_remote_from_sdp(message)
        self.to = LOCAL_BY_ADVERTISED[self.to[0]], self.to[1]


def start(stack, directory, relay_count, settings=""):
    """Start the server and its relays, and return a call with the relays."""
    (directory / "policy.py").write_text(POLICY)
    relays = [
        stack.enter_context(Rtpengine(directory, local, {"default": f"{local}!{advertised}"}))
        for advertised, local in [*LOCAL_BY_ADVERTISED.items()][:relay_count]
    ]
    server = stack.enter_context(Sipherd(directory, settings=relay_settings(*relays) + settings))
    return Call(stack, server, "call", OutsideEndpoint, OutsideEndpoint), relays


def has_audio(call, timeout_s=20.0):
    pairs = call.rtp, call.rtp[::-1]
    return wait_until(lambda: all(list_received(one, other) == {other.mark} for one, other in pairs), timeout_s)


@pytest.mark.parametrize("settings", ["", "strict_source = false\n"], ids=["default", "not strict"])
@pytest.mark.parametrize("transfer", [Call.transfer, Call.transfer_attended])
def test_transferred_call_on_one_relay_has_audio_after_each_event(tmp_path, transfer, settings):
    with ExitStack() as stack:
        call, _ = start(stack, tmp_path, 1, settings)
        for event in (transfer, Call.change_port, Call.reject_reinvite):
            event(call)
            assert has_audio(call), event.__name__
            for receiver, sender in (call.rtp, call.rtp[::-1]):
                sender.send_rtp()
                assert wait_until(lambda each=receiver: is_readable(each.sock), 20)
                assert receiver.sock.recvfrom(2000)[1] == receiver.to, "a NAT would drop RTP from another port"


@pytest.mark.parametrize("has_private_links", [True, False])
def test_transferred_call_on_two_relays_needs_private_links(tmp_path, has_private_links):
    with ExitStack() as stack:
        call, relays = start(stack, tmp_path, 2, f"private_links = {str(has_private_links).lower()}\n")
        (first,) = (relay for relay in relays if relay.active_call_ids())
        call.server.ctl("rtpengine_enable", url=first.address, enable="0")
        call.transfer_attended()
        assert all(relay.active_call_ids() for relay in relays)
        assert has_audio(call, 20.0 if has_private_links else 1.0) == has_private_links
