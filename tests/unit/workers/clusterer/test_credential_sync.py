"""Cache drops reach every peer, are applied once, and malformed ones are counted."""

from __future__ import annotations

import orjson
import pytest

from proxy.cluster.frames import ClusterFrame, encode_frame
from proxy.cluster.messages import FrameKind
from proxy.features.auth.user_queries import subscriber_cache_key
from tests.support.cluster.clusterer import WALL, Clusterer, config  # noqa: F401
from workers.clusterer import credential_sync
from workers.clusterer.credential_sync import CredentialCacheInvalidator
from workers.runtime.anycast_messages import ANYCAST_BROADCAST_MESSAGE_TYPE, ANYCAST_DATAGRAM_MESSAGE_TYPE
from workers.runtime.internal_messages import InternalMessage
from workers.runtime.user_cache import CacheInvalidationRequest, subscriber_cache_keys
from workers.settings.sections import Config
from workers.system.clocks import monotonic_ms

DROP = CacheInvalidationRequest("alice", "example.com", True, WALL)
BODY = orjson.dumps(tuple(DROP))


class Node(Clusterer):
    """Node 7, with the peers 2 and 3."""

    def __init__(self, context) -> None:
        super().__init__(context)
        self.sync = CredentialCacheInvalidator(self.topology)
        for cluster in self.topology.clusters.values():
            self.sync._register_handlers(cluster)

    def receive(self, kind: FrameKind, body: bytes) -> None:
        self.topology.clusters[1].on_frame(encode_frame(ClusterFrame(kind, 1, 2, 7, 5, 1, body)), 0, WALL)


@pytest.fixture
def applied(monkeypatch):
    drops: list[CacheInvalidationRequest] = []
    monkeypatch.setattr(credential_sync, "apply_credential_invalidation", lambda _, drop: drops.append(drop))
    return drops


def test_drop_is_repeated_until_acknowledged_or_expired(context):
    node = Node(context)
    node.set_reachable(2, 3)
    assert node.sync.send(bytes((InternalMessage.INVALIDATE_CREDENTIALS,)) + BODY)
    assert node.sent(FrameKind.DROP_CREDENTIALS) == [(2, BODY), (3, BODY)]
    node.receive(FrameKind.DROP_CREDENTIALS_ACK, BODY)
    node.set_reachable(2, 3)
    node.sync.retransmit_unacknowledged(monotonic_ms())
    assert node.sent(FrameKind.DROP_CREDENTIALS) == [(3, BODY)]
    node.sync.retransmit_unacknowledged(monotonic_ms() + 1_000 * context.config.auth.cache_ttl)
    assert node.sent(FrameKind.DROP_CREDENTIALS) == []


def test_retransmission_is_acknowledged_but_not_applied_again(context, applied):
    node = Node(context)
    node.set_reachable(2)
    body = orjson.dumps((*DROP, "a field of a later version"))
    for _ in range(2):
        node.receive(FrameKind.DROP_CREDENTIALS, body)
        assert node.sent(FrameKind.DROP_CREDENTIALS_ACK) == [(2, body)]
    assert applied == [DROP]


@pytest.mark.parametrize(
    "body", [b"", b"\xff", b"{}", b'["a"]', b'[1,"r",true,1]', b'["a","r",true,-1]', b'["a","r",true,1e30]']
)
def test_malformed_drop_is_counted(context, applied, body):
    node = Node(context)
    node.receive(FrameKind.DROP_CREDENTIALS, body)
    assert (applied, node.topology.clusters[1].outbox.counters["bad_frames"]) == ([], 1)


def test_without_use_domain_the_user_is_dropped_in_every_domain():
    settings = {"node": {"domains": ["a.example", "b.example"]}, "auth": {"use_domain": False}}
    keys = subscriber_cache_keys(Config.model_validate(settings), "alice", "a.example")
    assert subscriber_cache_key(b"alice", b"b.example", b"", b"") in keys


@pytest.mark.parametrize("kind", [ANYCAST_BROADCAST_MESSAGE_TYPE, ANYCAST_DATAGRAM_MESSAGE_TYPE])
def test_anycast_message_is_not_consumed_as_a_drop(kind, context):
    node = Node(context)
    node.set_reachable(2, 3)
    assert not node.sync.send(bytes((kind,)) + b"INVITE sip:bob@example.com SIP/2.0")
    assert node.sent(FrameKind.DROP_CREDENTIALS) == []
