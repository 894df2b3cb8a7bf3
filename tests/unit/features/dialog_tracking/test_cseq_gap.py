"""A node that has taken a call over skips the CSeq numbers that its unreachable peer may have used."""

from __future__ import annotations

import pytest

from proxy.cluster.sharing_tags import NODE_ID_BITS_IN_TAG_EPOCH
from proxy.dialog.dialog import Dialog
from proxy.dialog.replication.peer_sync import DialogReplicationTimestamps
from proxy.dialog.states import DialogEvent, EndReason
from proxy.dialog.timers.deadlines import OPTIONS_PING_FLAGS
from proxy.shm.shared_cluster_state import PEERS_IN_SYNC, PEERS_RESYNC_PENDING
from sipherd.testing.fake_worker import Sent
from tests.support.cluster.peer_states import set_peer_state
from tests.support.features.gateway_calls import requests, responses
from tests.support.features.takeover_node import BOB, Node


def connect(node: Node) -> Sent:
    (answer,) = responses(node.answer(node.dial("bob"), 200))
    node.follow_up(answer, "ACK")
    node.advance(2)
    return answer


def connect_and_sync(node: Node) -> Sent:
    """Connect a call that the peer knows too."""
    answer = connect(node)
    sync_times = DialogReplicationTimestamps(node.takeover.dialog_store.table)
    sync_times.on_dialogs_synced_with_peers(node.world.worker.wall_ms, 0, 0)
    return answer


def take_over(node: Node) -> None:
    node.cluster.set_sharing_tag_state(b"vip", node.world.worker.wall_ms << NODE_ID_BITS_IN_TAG_EPOCH, True)


def ping(node: Node) -> int:
    node.takeover.call_tracker.sender.probe_dialog(node.key)
    (request,) = requests(node.advance(0), "OPTIONS")
    node.answer(request, 200)
    return request.message.cseq


@pytest.mark.parametrize("state", [PEERS_IN_SYNC, PEERS_RESYNC_PENDING])
@pytest.mark.parametrize("has_moved", [False, True])
def test_one_gap_follows_a_takeover_from_an_unreachable_peer(node: Node, has_moved: bool, state: int) -> None:
    first_cseq = connect(node).message.cseq
    if has_moved:
        take_over(node)
    set_peer_state(node.cluster, state)
    gap = 1_020 if has_moved and state == PEERS_RESYNC_PENDING else 0
    assert [ping(node), ping(node)] == [first_cseq + gap + 1, first_cseq + gap + 2]


def test_gap_exceeds_that_of_a_peer_which_has_replicated_nothing(node: Node) -> None:
    connect(node)
    replica = node.dialog.encoded_record
    set_peer_state(node.cluster, PEERS_RESYNC_PENDING)
    take_over(node)
    lost_cseqs = [ping(node) for _ in range(5)]
    node.advance(1)
    node.takeover.dialog_store.commit_record(node.key, node.dialog.cas_token, replica)
    take_over(node)
    assert ping(node) > max(lost_cseqs)


@pytest.mark.parametrize("state", [PEERS_IN_SYNC, PEERS_RESYNC_PENDING])
@pytest.mark.parametrize("has_moved", [False, True])
def test_rejected_bye_is_sent_once_more_while_the_peer_is_unreachable(node: Node, has_moved: bool, state: int) -> None:
    """In a split brain, the peer may have had the call although this node has kept the address."""
    answer = connect(node)
    set_peer_state(node.cluster, state)
    if has_moved:
        take_over(node)
    (bye,) = requests(node.follow_up(answer, "BYE"), "BYE")
    repeated = requests(node.answer(bye, 500), "BYE")
    assert [each.message.cseq - bye.message.cseq for each in repeated] == [10_200] * (state == PEERS_RESYNC_PENDING)
    assert not any(requests(node.answer(each, 500), "BYE") for each in repeated)


@pytest.mark.parametrize("peer", ["in sync", "lost before the call", "lost during the call"])
@pytest.mark.parametrize("has_moved", [False, True])
@pytest.mark.parametrize("is_own", [False, True], ids=["forwarded", "own"])
def test_bye_exceeds_every_cseq_of_a_peer_that_has_the_call(node: Node, is_own: bool, has_moved: bool, peer) -> None:
    """In a split brain, this node may see neither the peer's requests nor a 500."""
    sync_times = DialogReplicationTimestamps(node.takeover.dialog_store.table)
    answer = connect(node)
    node.advance(20)
    synced_ms = node.world.worker.wall_ms - (600_000 if peer == "lost before the call" else 0)
    sync_times.on_dialogs_synced_with_peers(synced_ms, 0, 0)
    set_peer_state(node.cluster, PEERS_IN_SYNC if peer == "in sync" else PEERS_RESYNC_PENDING)
    node.advance(0.1)
    if has_moved:
        take_over(node)
    last_cseq = ping(node)
    if is_own:
        node.takeover.call_tracker.sender.end_call(node.dialog, EndReason.MI_TERMINATION)
    sent = node.advance(0) if is_own else node.follow_up(answer, "BYE")
    (bye,) = (each for each in requests(sent, "BYE") if each.to.host.decode() == BOB)
    if has_moved and not is_own and peer == "lost during the call":  # the peer may have forwarded it with this CSeq
        assert bye.message.cseq - last_cseq < 10
        (bye,) = requests(node.answer(bye, 500), "BYE")
    assert (bye.message.cseq - last_cseq) // 1_220 == (10 if peer == "lost during the call" else 0)


@pytest.mark.parametrize("is_billed", [False, True], ids=["ended", "removed"])
def test_rejected_bye_is_sent_once_more_although_the_peer_has_ended_the_call(node: Node, is_billed: bool) -> None:
    """The BYE was lost throughout a split brain, in which the peer sent a re-INVITE and gave the call up."""
    (bye,) = requests(node.follow_up(connect(node), "BYE"), "BYE")
    node.dialog.end(DialogEvent.ENDED_BY_SERVER, EndReason.PING_TIMEOUT, 0)
    if is_billed:
        node.dialog.remove()
    (repeated,) = requests(node.answer(bye, 500), "BYE")
    assert repeated.message.cseq - bye.message.cseq == 10 * 1_020
    assert not requests(node.answer(repeated, 500), "BYE")


@pytest.mark.parametrize("first_state", [PEERS_IN_SYNC, PEERS_RESYNC_PENDING])
@pytest.mark.parametrize("later_state", [PEERS_IN_SYNC, PEERS_RESYNC_PENDING])
@pytest.mark.parametrize("is_shifted", [False, True], ids=["as received", "after a ping"])
def test_bye_is_retransmitted_unchanged_after_a_worker_crash(
    node: Node, is_shifted: bool, first_state: int, later_state: int
) -> None:
    """With another CSeq or Via branch, the callee would see a second BYE, and respond 481."""
    answer = connect_and_sync(node)
    if is_shifted:
        ping(node)
    set_peer_state(node.cluster, first_state)
    (first,) = requests(node.follow_up(answer, "BYE"), "BYE")
    assert (first.message.cseq > 10_000) == (first_state == PEERS_RESYNC_PENDING)
    node.crash()
    set_peer_state(node.cluster, later_state)
    node.advance(3)
    (second,) = requests(node.repeat_follow_up(answer, "BYE"), "BYE")
    assert second.data == first.data
    (response,) = responses(node.answer(second, 200))
    assert response.message.status == 200
    assert response.message.cseq < 10


@pytest.mark.parametrize(("worker_age_s", "has_gap"), [(31, False), (33, True)])
def test_new_worker_leaves_a_bye_gap_once_retransmissions_have_ended(node: Node, worker_age_s: int, has_gap) -> None:
    answer = connect_and_sync(node)
    node.crash()
    set_peer_state(node.cluster, PEERS_RESYNC_PENDING)
    node.advance(worker_age_s)
    (bye,) = requests(node.follow_up(answer, "BYE"), "BYE")
    assert (bye.message.cseq > 10_000) == has_gap


@pytest.mark.parametrize("is_retransmitted", [False, True], ids=["new", "retransmitted"])
def test_bye_that_a_peer_has_forwarded_before_an_outage_gets_no_gap(node: Node, is_retransmitted: bool) -> None:
    """With anycast, the retransmission may reach a node that has the call's record, but not the BYE's transaction."""
    answer = connect_and_sync(node)
    last_cseq = ping(node)
    forwarded = requests(node.follow_up(answer, "BYE"), "BYE") if is_retransmitted else []
    node.crash()
    node.takeover.worker_started_ms = 0  # the worker of another node, which has been running all along
    set_peer_state(node.cluster, PEERS_RESYNC_PENDING)
    node.advance(3)
    (bye,) = requests((node.repeat_follow_up if is_retransmitted else node.follow_up)(answer, "BYE"), "BYE")
    assert (bye.message.cseq > last_cseq + 10_000) != is_retransmitted
    assert all(each.data == bye.data for each in forwarded)


def schedule_ping(call: Dialog, due_at: int) -> bool:
    call.flags |= OPTIONS_PING_FLAGS
    call.next_check_at = due_at
    return True


@pytest.mark.parametrize(
    ("ping_in_s", "state", "has_gap"),
    [(-1, PEERS_RESYNC_PENDING, True), (5, PEERS_RESYNC_PENDING, False), (-1, PEERS_IN_SYNC, False)],
    ids=["overdue", "not due", "peer in sync"],
)
def test_bye_skips_the_cseq_of_a_ping_that_the_previous_node_may_have_sent(node: Node, ping_in_s, state, has_gap):
    """That node may have forwarded the BYE instead, so the Via branch must stay."""
    answer = connect_and_sync(node)
    node.dialog.update(schedule_ping, node.world.worker.wall + ping_in_s)
    replica = node.dialog.encoded_record

    def forward_in_new_worker() -> Sent:
        node.crash()
        node.takeover.worker_started_ms = 0  # the worker of another node, which has been running all along
        (bye,) = requests(node.repeat_follow_up(answer, "BYE"), "BYE")
        return bye

    (first,) = requests(node.follow_up(answer, "BYE"), "BYE")
    node.takeover.dialog_store.commit_record(node.key, node.dialog.cas_token, replica)
    set_peer_state(node.cluster, state)
    take_over(node)
    second = forward_in_new_worker()
    assert second.message.cseq - first.message.cseq == (1_021 if has_gap else 0)
    assert second.message.branch == first.message.branch
    assert forward_in_new_worker().data == second.data
    (response,) = responses(node.answer(first, 200))
    assert response.message.cseq == first.message.cseq
