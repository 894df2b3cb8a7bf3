"""Anchored calls of which a node has no record, or an outdated one."""

from dataclasses import replace

import pytest

from proxy.dialog.decoded import decode_dialog_record, encode_dialog_record
from proxy.dialog.record import dialog_key
from proxy.dialog.replica_merge import DialogCodec
from proxy.dialog.rules import DialogTrackingSettings
from proxy.features.dialog_tracking.takeover import CallSetupFailover
from proxy.features.media.move_state import NODE_FAILOVER
from proxy.features.media_moves.relay_choice import cause_to_move
from proxy.shm.shared_cluster_state import PEERS_RESYNC_PENDING, SharedClusterState
from tests.support.features.fake_media_relay import MediaProxy, port_in, sdp
from tests.support.features.media_call import Call


async def policy(request):
    if request.method == "REGISTER":
        request.save()
    elif request.method == "REFER":
        if call := await request.transfer():
            await call.relay(call.lookup())
    elif request.in_dialog:
        request.relay()
    else:
        request.create_dialog()
        if b"4000" in request.message.body:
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


@pytest.mark.parametrize(
    ("tags", "cause"), [([b"alice2", b"bob"], b""), ([], b""), ([b"alice2", b"", b"other branch"], NODE_FAILOVER)]
)
def test_leftover_session_on_a_returning_nodes_relay_does_not_stop_the_move(tmp_path, tags, cause):
    call = Call(proxy := MediaProxy(tmp_path, policy))
    tracker = join_cluster(proxy)
    call.set_up()
    response = {b"result": b"ok", b"tags": {tag: {} for tag in tags}}
    assert cause_to_move(find_dialog(tracker, call), "127.0.0.1:2223", response) == cause
