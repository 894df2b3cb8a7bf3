"""A node deletes the sessions on its loopback relay that a peer's calls have left, and no others."""

import shutil

import pytest

from loadtests.nodes.rtpengine import Rtpengine
from proxy.features.media.anchoring import load_media_session, store_media_session
from proxy.features.media_moves.former_sessions import FormerSessionCleanup
from proxy.shm.shared_cluster_state import PEERS_IN_SYNC, PEERS_RESYNC_PENDING, SharedClusterState
from tests.support.features.fake_media_relay import sdp
from tests.support.media.office import Office

pytestmark = pytest.mark.skipif(not shutil.which("rtpengine"), reason="rtpengine is missing")
FOREIGN_SESSION = b"another program/1"


@pytest.fixture(scope="module")
def relay(tmp_path_factory):
    with Rtpengine(tmp_path_factory.mktemp("relay")) as running:
        yield running


class FormerlyActiveNode:
    """A node whose relay has the session of a call that a peer now serves. Tests write the peer's changes."""

    def __init__(self, directory, relay):
        self.office = Office(directory, relay)
        self.office.phone("bob", "rtp"), self.office.phone("alice", "rtp").dial("bob")
        (self.session_id,) = relay.active_call_ids()
        relay.ng_command("offer", sdp=sdp(4000), **{"call-id": FOREIGN_SESSION, "from-tag": "a"})
        self.restart()

    def restart(self, is_owner=False):
        creator = self.office.dialogs()[0].owner_node
        self.cluster = self.office.world.cluster = SharedClusterState.create(None, creator + (not is_owner), [])
        self.cluster.set_peer_sync_state(PEERS_IN_SYNC)
        self.office.restart_worker()
        self.tracker = self.office.world.worker.dialog_tracker
        assert self.office.dialogs()[0].is_owned() == is_owner
        self.cleanup = FormerSessionCleanup(self.office.media.relay_client, self.tracker, "first")

    def move(self, is_complete):
        (call,) = self.office.dialogs()
        session = load_media_session(call)
        session.move_to_relay("first", 7)
        if is_complete:
            session.previous_relay = ""
        assert store_media_session(call, session)

    def keeps_session(self, tag_change_count=1):
        self.cleanup.tick(tag_change_count), self.office.run(0.1)
        sessions = self.office.relay.active_call_ids()
        assert FOREIGN_SESSION in sessions
        return self.session_id in sessions


@pytest.fixture
def node(tmp_path, relay):
    return FormerlyActiveNode(tmp_path, relay)


@pytest.mark.parametrize("restarts", [False, True])
def test_session_is_deleted_only_when_the_call_cannot_return_to_it(node, restarts):
    assert node.keeps_session()
    node.move(is_complete=False)
    assert node.keeps_session()
    node.move(is_complete=True)
    if restarts:
        node.restart()
    assert not node.keeps_session()


def test_session_of_a_call_that_has_ended_at_the_peer_is_deleted(node):
    assert node.keeps_session()
    (call,) = node.office.dialogs()
    assert node.tracker.store.remove_record(call.key, call.cas_token)
    assert not node.keeps_session()


def test_record_is_no_evidence_while_the_nodes_are_not_in_sync(node):
    node.move(is_complete=True)
    node.cluster.set_peer_sync_state(PEERS_RESYNC_PENDING)
    assert node.keeps_session()
    node.cluster.set_peer_sync_state(PEERS_IN_SYNC)
    assert not node.keeps_session()


def test_active_node_checks_once_per_change_of_a_sharing_tag(node):
    node.restart(is_owner=True)
    assert node.keeps_session()
    node.move(is_complete=True)
    assert node.keeps_session()
    assert not node.keeps_session(tag_change_count=2)
