"""Anchored calls of which a node has no record, or an outdated one."""

from dataclasses import replace

import pytest

from proxy.dialog.encoding.decoded import decode_dialog_record, encode_dialog_record
from proxy.dialog.encoding.record import dialog_key
from proxy.dialog.encoding.tombstone import make_dialog_tombstone
from proxy.dialog.replication.replica_merge import DialogCodec
from proxy.dialog.rules import DialogTrackingSettings
from proxy.dialog.states import DialogState
from proxy.features.dialog_tracking.failover.takeover import CallSetupFailover
from proxy.features.media.anchoring import load_media_session
from proxy.features.media.commands import call_id_at_media_relay
from proxy.features.media.move_state import NODE_FAILOVER
from proxy.features.media_moves.relay_choice import cause_to_move
from proxy.shm.shared_cluster_state import PEERS_IN_SYNC, PEERS_RESYNC_PENDING, SharedClusterState
from tests.support.features.fake_media_relay import MediaProxy, port_in, sdp
from tests.support.features.media_call import SDP_CONTENT_TYPE, Call


async def policy(request):
    if request.method == "REGISTER":
        request.save()
    elif request.method == "REFER":
        await request.transfer()
    elif request.is_transfer:
        await request.relay(request.lookup())
    elif request.in_dialog:
        request.relay()
    else:
        request.create_dialog()
        if b"4000" in request.body:
            request.anchor_media()
        request.relay(request.lookup())


def join_cluster(proxy):
    """Start a worker whose peer is unreachable, and return its dialog tracker."""
    proxy.world.cluster = SharedClusterState.create(None, 1, [])
    proxy.world.cluster.set_peer_sync_state(PEERS_RESYNC_PENDING)
    proxy.restart()
    CallSetupFailover(proxy.world.core, 100).dialog_store.rules = DialogTrackingSettings(replicated=True)
    return proxy.world.worker.dialog_tracker


def find_dialog(tracker, call):
    invite = next(message for message in call.bob.received if message.method == "INVITE")
    return tracker.get_dialog(dialog_key(invite.call_id, invite.from_tag))


@pytest.mark.parametrize("status", [183, 200])
@pytest.mark.parametrize(("offered_port", "early_port", "late_port"), [(4000, 0, 15000), (6000, 5000, 5000)])
def test_sdp_of_an_unknown_call_is_held_back_only_if_it_is_anchored(
    tmp_path, status, offered_port, early_port, late_port
):
    call = Call(proxy := MediaProxy(tmp_path, policy), sdp(offered_port))
    tracker = join_cluster(proxy)
    call.send_invite()
    dialog = find_dialog(tracker, call)
    tracker.store.remove_record(dialog.key, dialog.cas_token)
    tracker = join_cluster(proxy)
    for _ in range(3):
        assert call.reply(call.bob, status, "INVITE", sdp(5000)) == early_port
        proxy.wait(10)
    tracker.store.commit_record(dialog.key, 0, dialog.encoded_record)
    call.reply(call.bob, status, "INVITE", sdp(5000)), proxy.wait(0)
    assert port_in(call.alice.received[-1]) == late_port


@pytest.mark.parametrize("state", [PEERS_IN_SYNC, PEERS_RESYNC_PENDING])
def test_answer_of_a_call_that_another_site_anchors_passes_the_home_of_its_callee(tmp_path, state):
    """The home has no record, and after a failover no transaction either."""
    call = Call(proxy := MediaProxy(tmp_path, policy), sdp(6000))
    tracker = join_cluster(proxy)
    call.send_invite()
    dialog = find_dialog(tracker, call)
    tracker.store.remove_record(dialog.key, dialog.cas_token)
    join_cluster(proxy), proxy.world.cluster.set_peer_sync_state(state)
    other_site = b"\r\nRecord-Route: <sip:192.0.2.77;lr;callee-relay>\r\nCall-ID:"
    answer = call.bob.reply(200, "INVITE", body=sdp(5000), headers=SDP_CONTENT_TYPE)
    sent = proxy.send(call.bob, answer.replace(b"\r\nCall-ID:", other_site))
    assert call.forwarded_port(sent, "INVITE") == 5000


@pytest.mark.parametrize(("offered_port", "is_anchored"), [(4000, True), (6000, False)])
@pytest.mark.parametrize("has_tombstone", [False, True])
def test_late_answer_of_a_forgotten_call_shows_no_address_if_it_was_anchored(
    tmp_path, offered_port, is_anchored, has_tombstone
):
    call = Call(proxy := MediaProxy(tmp_path, policy), sdp(offered_port))
    tracker = join_cluster(proxy)
    call.send_invite()
    dialog = find_dialog(tracker, call)
    tracker.store.remove_record(dialog.key, dialog.cas_token)
    if has_tombstone:
        ended = replace(dialog.record(), state=DialogState.DELETED, flags=0)
        tracker.store.commit_record(dialog.key, 0, bytes(make_dialog_tombstone(encode_dialog_record(ended))))
    join_cluster(proxy), proxy.world.cluster.set_peer_sync_state(PEERS_IN_SYNC)
    assert call.reply(call.bob, 200, "INVITE", sdp(5000)) == (9 if is_anchored else 5000)
    assert (b"10.0.0.1" in call.alice.received[-1].body) != is_anchored


@pytest.mark.parametrize(("offered_port", "is_anchored"), [(4000, True), (6000, False)])
@pytest.mark.parametrize(("method", "status"), [("INVITE", 183), ("INVITE", 200), ("UPDATE", 200)])
@pytest.mark.parametrize("layout", ["single", "pair", "anycast"])
def test_late_in_dialog_answer_of_a_forgotten_call_shows_no_address_if_it_was_anchored(
    tmp_path, offered_port, is_anchored, method, status, layout
):
    call = Call(proxy := MediaProxy(tmp_path, policy), sdp(offered_port))
    call.send_invite(), call.reply(call.bob, 200, "INVITE", sdp(5000)), call.ack()
    call.request(call.alice, method, call.offer), proxy.restart()
    tracker = proxy.world.worker.dialog_tracker
    tracker.store.rules = DialogTrackingSettings(replicated=layout != "single", is_anycast_cluster=layout == "anycast")
    dialog = find_dialog(tracker, call)
    tracker.store.remove_record(dialog.key, dialog.cas_token)
    assert call.reply(call.bob, status, method, sdp(5002)) == (9 if is_anchored else 5002)
    assert (b"10.0.0.1" in call.alice.received[-1].body) != is_anchored


@pytest.mark.parametrize("transferor", ["alice", "bob"])
def test_running_transfer_survives_a_later_write_that_has_missed_it(tmp_path, transferor):
    call = Call(proxy := MediaProxy(tmp_path, policy))
    tracker, carol, merge = join_cluster(proxy), proxy.phone("carol", 3), DialogCodec().merge

    def read_as_peer(later_by):
        record = decode_dialog_record(b"", find_dialog(tracker, call).encoded_record)
        return encode_dialog_record(replace(record, owner_node=2, version=record.version + later_by, user_flags=7))

    call.set_up()
    stale = read_as_peer(later_by=1 << 40)
    call.transfer(getattr(call, transferor))
    running = find_dialog(tracker, call).encoded_record
    merged = merge(running, stale)
    assert merged == merge(stale, running) == merge(merged, stale) == merge(running, merged)
    record = decode_dialog_record(b"", merged)
    assert (record.transfer_state, record.user_flags) == (decode_dialog_record(b"", running).transfer_state, 7)
    assert record.transfer_state

    call.reply(carol, 486, "INVITE")
    for _ in range(40):
        proxy.wait(1)
        call.sweep(1)
    assert find_dialog(tracker, call).transfer is None
    assert not decode_dialog_record(b"", merge(running, read_as_peer(later_by=1))).transfer_state, "it has failed"


@pytest.mark.parametrize("has_new_offer", [False, True])
def test_sdp_answer_survives_an_ack_that_overtakes_its_replication(tmp_path, has_new_offer):
    call = Call(proxy := MediaProxy(tmp_path, policy))
    tracker, merge = join_cluster(proxy), DialogCodec().merge
    call.send_invite(), call.reply(call.bob, 180, "INVITE")
    ringing = find_dialog(tracker, call).encoded_record
    call.reply(call.bob, 200, "INVITE", sdp(5000))
    answered = find_dialog(tracker, call)
    tracker.store.commit_record(answered.key, answered.cas_token, ringing)
    tracker.store.rules = DialogTrackingSettings(node_id=2, replicated=True)
    proxy.wait(0.01), call.ack()
    has_new_offer and call.request(call.alice, "INVITE", sdp(4002))
    acknowledged = find_dialog(tracker, call)

    one, other = answered.encoded_record, acknowledged.encoded_record
    merged = merge(one, other)
    assert merged == merge(other, one) == merge(merged, one) == merge(other, merged)
    assert answered.media_relay_state != acknowledged.media_relay_state
    expected = acknowledged if has_new_offer else answered
    assert decode_dialog_record(b"", merged).media_relay_state == expected.media_relay_state


class TwoNodes:
    """One dialog table that two nodes serve in turn, each with its own relay at the same loopback address."""

    def __init__(self, tmp_path):
        self.proxy = MediaProxy(tmp_path, self._ring_in_turn)
        self.proxy.relay.name, self._sessions = "127.0.0.1:2223", {1: set(), 2: set()}
        self.proxy.start_worker()
        self.tracker = self.proxy.world.worker.dialog_tracker
        self.fail_over_to(1)

    async def _ring_in_turn(self, request):
        if request.method != "INVITE" or request.in_dialog:
            await policy(request)
        elif request.anchor_media() and (await request.relay(request.lookup())).status >= 300:
            request.relay(request.lookup("sip:carol@example.com"))

    def fail_over_to(self, node):
        self.tracker.store.rules, self.proxy.relay.calls = DialogTrackingSettings(node_id=node), self._sessions[node]

    def finds_session(self, call):
        """Return True if the serving node would take a session on its relay for the one that the parties use."""
        dialog = find_dialog(self.tracker, call)
        return call_id_at_media_relay(dialog, load_media_session(dialog).relay_call_id_suffix) in self.proxy.relay.calls


@pytest.mark.parametrize("offer", ["new branch", "re-INVITE"])
@pytest.mark.parametrize("is_replicated", [False, True], ids=["own sessions", "through Redis"])
def test_session_that_a_peer_has_recreated_is_not_mistaken_for_the_leftover(tmp_path, offer, is_replicated):
    call, carol = Call((nodes := TwoNodes(tmp_path)).proxy), nodes.proxy.phone("carol", 3)
    call.send_invite() if offer == "new branch" else call.set_up()
    sessions = {*call.relay.calls}
    nodes.fail_over_to(2)
    call.relay.calls |= sessions if is_replicated else set()
    if offer == "new branch":
        call.reply(call.bob, 486, "INVITE"), nodes.proxy.wait(0)
        assert port_in(carol.last("INVITE")) == 14000
    else:
        call.request(call.alice, "INVITE", sdp(4000)), call.reply(call.bob, 200, "INVITE", sdp(5000))
    assert nodes.finds_session(call)
    nodes.fail_over_to(1)
    assert nodes.finds_session(call) == is_replicated
    cause = cause_to_move(find_dialog(nodes.tracker, call), call.relay.name, {b"error-reason": b"Unknown call-id"})
    assert is_replicated or cause == NODE_FAILOVER


@pytest.mark.parametrize("is_anchored", [True, False])
@pytest.mark.parametrize("is_released", [True, False])
@pytest.mark.parametrize("method", ["INVITE", "UPDATE"])
def test_answer_after_the_bye_shows_no_address_of_an_anchored_call(tmp_path, is_anchored, is_released, method):
    call = Call(proxy := MediaProxy(tmp_path, policy), sdp(4000 if is_anchored else 6000))
    call.send_invite(), call.reply(call.bob, 200, "INVITE", sdp(5000)), call.ack()
    call.request(call.alice, method, call.offer), call.request(call.alice, "BYE"), call.reply(call.bob, 200, "BYE")
    is_released and call.sweep(1)
    call.relay.pop_commands(), call.reply(call.bob, 200, method, sdp(5002)), proxy.wait(0)
    response = call.alice.received[-1]
    assert (response.cseq_method, b"10.0.0.1" in response.body) == (method, not is_anchored)
    assert not call.relay.pop_commands()
