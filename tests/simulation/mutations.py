"""Mutations that each disable one safeguard, to show that the simulator detects it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from proxy.cluster import merge
from proxy.cluster.anti_entropy import AntiEntropy
from proxy.cluster.cluster import Cluster
from proxy.cluster.frames import ClusterFrame
from proxy.cluster.link import PeerLink, ReplicationReceiver
from proxy.cluster.sharing_tags import SharingTags
from proxy.dialog.encoding.tombstone import is_dialog_tombstone
from proxy.errors import MissingDeltaBaseError
from proxy.registrar.binding import Binding, encode_bindings
from proxy.registrar.layout import TOMBSTONE_FLAG
from tests.simulation.node import Node
from tests.support.cluster.simulated_store import DESTINATIONS, DIALOGS, LOCATION, MemoryStore

Patch = tuple[type, str, Callable[..., object]]


def _write_bindings_without_tombstone(self: Node, aor: bytes, others: list[Binding], fresh: Binding) -> None:
    bindings = others if fresh.flags & TOMBSTONE_FLAG else [*others, fresh]
    self.store.commit(LOCATION, aor, encode_bindings(bindings) if bindings else None, "edge")


def _write_call_without_tombstone(self: Node, key: bytes, body: bytes) -> None:
    self.store.commit(DIALOGS, key, None if is_dialog_tombstone(body) else body, "edge")


def _write_destination_without_tombstone(self: Node, key: bytes, body: bytes) -> None:
    is_tombstone = merge.strip_version_header(body) is None
    self.store.commit(DESTINATIONS, key, None if is_tombstone else body, "edge")


def _accept_any_batch_order(self: ReplicationReceiver, after: int, upto: int) -> int:
    return 1


def _accept_any_peer_epoch(self: Cluster, link: PeerLink, frame: ClusterFrame) -> bool:
    if frame.sender_start_epoch > link.receiver.peer_start_epoch:
        self._on_peer_restart(link, frame.sender_start_epoch)
    return True


def _accept_any_tag_epoch(self: SharingTags, epoch: int, known: int) -> bool:
    return epoch != known


def _merge_last_arrival_wins(self: MemoryStore, table: int, key: bytes, body: bytes, cutoffs: object) -> bytes | None:
    codec, local_body = self.record_codec_by_table_id[table], self.records.get((table, key))
    full_body = codec.rebuild_record_from_delta(body, local_body)
    codec.last_merge_mixed_local_and_peer = False
    self.record_body_before_last_merge = local_body
    if full_body is None:
        raise MissingDeltaBaseError("a delta record")
    if local_body == full_body:
        return None
    self.commit(table, key, full_body, "applied")
    return full_body


def _never_request_snapshot(self: AntiEntropy, now: int) -> None:
    return None


MUTATIONS: dict[str, list[Patch]] = {
    "tombstones": [
        (Node, "write_bindings", _write_bindings_without_tombstone),
        (Node, "write_call", _write_call_without_tombstone),
        (Node, "write_destination", _write_destination_without_tombstone),
    ],
    "sequence": [(ReplicationReceiver, "check_batch_order", _accept_any_batch_order)],
    "epochs": [(Cluster, "_check_peer_epoch", _accept_any_peer_epoch)],
    "tag-epochs": [(SharingTags, "is_newer_epoch", _accept_any_tag_epoch)],
    "versions": [(MemoryStore, "merge_peer_record", _merge_last_arrival_wins)],
    "comparison": [(AntiEntropy, "_request_snapshot", _never_request_snapshot)],
}


@contextmanager
def safeguard_disabled(name: str) -> Iterator[None]:
    """Disable one safeguard for the duration of the context."""
    originals = [(owner, method, owner.__dict__[method]) for owner, method, _ in MUTATIONS[name]]
    for owner, method, replacement in MUTATIONS[name]:
        setattr(owner, method, replacement)
    try:
        yield
    finally:
        for owner, method, original in originals:
            setattr(owner, method, original)
