"""Sharing tags: the highest epoch is active, and no node activates itself."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from proxy.cluster.sharing_tags import NODE_ID_MASK_IN_TAG_EPOCH, SharingTags

WALL = 1_700_000_000_000


def tags(node: int = 1) -> SharingTags:
    return SharingTags(node, ("vip",), 60_000)


def test_a_tag_boots_as_backup():
    assert tags().state("vip") == "backup"
    assert tags().tag_states_for_heartbeat() == []
    assert not tags().is_active("unconfigured")
    with pytest.raises(KeyError):
        tags().activate("unconfigured", WALL)


def test_an_activation_has_an_epoch_above_all_seen():
    one = tags()
    ahead = (WALL + 60_000) << 16 | 2
    assert one.on_peer_tag_state("vip", ahead, 2, WALL)
    assert one.deactivate("vip", WALL) == one.get("vip").activation_epoch == ahead, (
        "the tag was not active on this node"
    )
    epoch = one.activate("vip", WALL)
    assert epoch > ahead
    assert epoch & NODE_ID_MASK_IN_TAG_EPOCH == 1
    assert one.state("vip") == "active"


@pytest.mark.parametrize(
    ("epoch", "holder"), [((WALL + 60_001) << 16 | 2, 2), (2**64 - 1, NODE_ID_MASK_IN_TAG_EPOCH), (WALL << 16 | 2, 3)]
)
def test_invalid_epoch_is_rejected(epoch, holder):
    one = tags()
    assert not one.on_peer_tag_state("vip", epoch, holder, WALL)
    assert one.get("vip").activation_epoch == 0


def test_unconfigured_tags_are_ignored():
    assert not tags().on_peer_tag_state("other", WALL << 16 | 2, 2, WALL)


@given(st.lists(st.tuples(st.integers(1, 3), st.sampled_from(["activate", "step"])), max_size=12))
def test_nodes_agree_after_exchanging_all_tag_states(moves):
    nodes = {number: tags(number) for number in (1, 2, 3)}
    for number, move in moves:
        if move == "activate":
            nodes[number].activate("vip", WALL)
        else:
            nodes[number].deactivate("vip", WALL)
    for _ in range(3):
        states = [entry for node in nodes.values() for entry in node.tag_states_for_heartbeat()]
        for node in nodes.values():
            for name, epoch, holder in reversed(states):
                node.on_peer_tag_state(name, epoch, holder, WALL)
    assert len({node.get("vip") for node in nodes.values()}) == 1
    assert sum(node.is_active("vip") for node in nodes.values()) <= 1


def test_restarted_clusterer_resumes_its_old_epoch():
    before = SharingTags(1, ("vip",), 60_000)
    epoch = before.activate("vip", 1_000)
    after = SharingTags(1, ("vip",), 60_000)
    after.restore_saved_state("vip", epoch, 1)
    after.restore_saved_state("nobody's", epoch, 1)
    assert after.is_active("vip")
    assert after.get("vip").activation_epoch == epoch
    other = SharingTags(2, ("vip",), 60_000)
    assert after.on_peer_tag_state("vip", other.activate("vip", 1_001), 2, 1_001)
    after.restore_saved_state("vip", epoch, 1)
    assert not after.is_active("vip"), "another node was activated meanwhile"
