"""Each kind of retry of an anchored INVITE, while the media relay takes its time."""

import pytest

from proxy.core.next_hop.large_requests import TcpFallbackForLargeRequests
from proxy.dialog.encoding.record import dialog_key
from proxy.features.media.anchoring import load_media_session, store_media_session
from sipherd.testing.fake_worker import address
from sipherd.testing.policy_kit import PolicyKit
from tests.support.features.fake_media_relay import FakeRelaySet, MediaProxy, port_in, sdp
from tests.support.features.gateway_calls import challenge, requests
from tests.support.features.media_call import Call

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
CASES = [(kind, fault) for kind in ("address", "gateway") for fault in ("unreachable", "silent", 503)]


@pytest.mark.parametrize(("kind", "fault"), [*CASES, ("transport", "silent"), ("credentials", 407)])
def test_caller_gets_the_answer_of_a_retry(tmp_path, kind, fault):
    (tmp_path / "routing.py").write_text(POLICY)
    (tmp_path / "sipherd.toml").write_text(SETTINGS)
    gateways, names = {"trunk": {"order": "listed", "members": MEMBERS[kind]}}, {"carrier.example": [FIRST, SECOND]}
    kit = PolicyKit(tmp_path / "routing.py", settings=tmp_path / "sipherd.toml", gateways=gateways, names=names)
    relay, first = FakeRelaySet(kit.world).relay, address(FIRST)
    relay.defers_responses = True
    if kind == "transport":
        kit.world.worker.tcp_selector_for_large_requests = TcpFallbackForLargeRequests(100)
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


@pytest.mark.parametrize("is_locked_for_s", [0.5, 5])
def test_offer_leaves_only_once_its_session_is_stored(tmp_path, is_locked_for_s):
    call = Call(MediaProxy(tmp_path))
    call.set_up()
    call.relay.defers_responses, first, world = True, call.bob.last("INVITE"), call.proxy.world
    call.request(call.alice, "INVITE", sdp(4002))
    table, store = world.dialog_table, world.worker.dialog_tracker.store
    stripe = table.hash_key(dialog_key(first.call_id, first.from_tag)) & table.lock_stripe_mask
    table.lock_stripe(stripe)
    call.relay.respond()
    for step in range(21):  # a lock that stays held crashes a later test, once its table is unmapped
        if step * 0.25 == is_locked_for_s:
            assert call.bob.last("INVITE") is first
            table.arena.unlock(table.stripe_lock_offset(stripe))
        store.retry_failed_commits(world.now), call.proxy.wait(0.25)
    is_sent = is_locked_for_s < 2
    assert (port_in(call.bob.last("INVITE")), call.alice.final_response().status) == (
        (14002, 200) if is_sent else (14000, 500)
    )


def test_session_does_not_overwrite_a_concurrent_change(tmp_path):
    call = Call(MediaProxy(tmp_path))
    call.set_up()
    key = dialog_key(call.alice.invite.call_id, call.alice.invite.from_tag)
    for dialog, is_first in [(call.proxy.world.bridged_calls.load_dialog(key), is_first) for is_first in (True, False)]:
        session = load_media_session(dialog)
        session.codecs = f"{is_first}"
        assert store_media_session(dialog, session) == is_first
    assert load_media_session(dialog).codecs == "True"
