"""Each kind of retry of an anchored INVITE, while the media relay takes its time."""

import pytest

from proxy.constants import TCP
from proxy.core.next_hop.large_requests import TcpFallbackForLargeRequests
from proxy.sip.address import address_with_transport
from tests.support.features.fake_media_relay import FakeRelaySet, port_in, sdp
from tests.support.features.gateway_calls import challenge, requests
from workers.testing.fake_worker import address
from workers.testing.policy_kit import PolicyKit

FIRST, SECOND = "192.0.2.50:5060", "192.0.2.51:5060"
SDP_TYPE = {"Content-Type": "application/sdp"}
POLICY = """
import sipherd

@sipherd.on_request("INVITE")
async def call(request):
    request.anchor_media()
    await request.relay_to("trunk")
"""
SETTINGS = '[listen]\nudp = ["192.0.2.100:5060"]\ntcp = ["192.0.2.100:5060"]\n[node]\nprotected_mode = false'
MEMBERS = {
    "address": {"a": {"uri": "sip:carrier.example"}},
    "gateway": {"a": {"uri": f"sip:{FIRST}"}, "b": {"uri": f"sip:{SECOND}"}},
    "transport": {"a": {"uri": f"sip:{FIRST}"}},
    "credentials": {"a": {"uri": f"sip:{FIRST}", "username": "us", "password": "secret"}},
}
CASES = [(kind, fault) for kind in ("address", "gateway", "transport") for fault in ("unreachable", "silent", 503)]


@pytest.mark.parametrize(("kind", "fault"), [*CASES, ("credentials", 407)])
def test_caller_gets_the_answer_of_a_retry(tmp_path, kind, fault):
    (tmp_path / "routing.py").write_text(POLICY)
    (tmp_path / "sipherd.toml").write_text(SETTINGS)
    gateways, names = {"trunk": {"order": "listed", "members": MEMBERS[kind]}}, {"carrier.example": [FIRST, SECOND]}
    kit = PolicyKit(tmp_path / "routing.py", settings=tmp_path / "sipherd.toml", gateways=gateways, names=names)
    relay, first = FakeRelaySet(kit.world).relay, address(FIRST)
    relay.defers_responses = True
    if kind == "transport":
        kit.world.worker.tcp_selector_for_large_requests = TcpFallbackForLargeRequests(100)
        first = address_with_transport(first, TCP)
    if fault == "unreachable":
        kit.world.unreachable_addresses.add(first)

    def after_relay(sent):
        sent += kit.advance(0.01)
        relay.respond()
        return sent + kit.advance(0.01)

    sent = after_relay(kit.request("INVITE", "sip:1@192.0.2.100", headers=SDP_TYPE, body=sdp(4000)))
    if fault == "silent":
        kit.advance(4)
    elif fault != "unreachable":
        kit.answer(*requests(sent), fault, headers=challenge())
    (retry,) = requests(after_relay([]))
    answer = after_relay(kit.answer(retry, 200, headers=SDP_TYPE, body=sdp(5000)))[-1].message
    assert (port_in(retry.message), answer.status, port_in(answer)) == (14_000, 200, 15_000)
