"""A node that has taken a call over skips the CSeq numbers that its unreachable peer may have used."""

from __future__ import annotations

import pytest

from proxy.cluster.sharing_tags import NODE_ID_BITS_IN_TAG_EPOCH
from proxy.shm.shared_cluster_state import PEERS_IN_SYNC, PEERS_RESYNC_PENDING
from tests.support.cluster.peer_states import set_peer_state
from tests.support.features.gateway_calls import requests, responses
from tests.support.features.takeover_node import Node
from workers.testing.fake_worker import Sent


def connect(node: Node) -> Sent:
    (answer,) = responses(node.answer(node.dial("bob"), 200))
    node.follow_up(answer, "ACK")
    node.advance(2)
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
    assert [each.message.cseq - bye.message.cseq for each in repeated] == [1_021] * (state == PEERS_RESYNC_PENDING)
    assert not any(requests(node.answer(each, 500), "BYE") for each in repeated)
