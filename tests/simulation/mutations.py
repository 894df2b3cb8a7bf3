"""Mutations that each disable one safeguard, to show that the simulator detects it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from proxy.cluster import merge
from proxy.cluster.anti_entropy import AntiEntropy
from proxy.cluster.cluster import Cluster
from proxy.cluster.frames import Frame
from proxy.cluster.link import LinkReceiver, PeerLink
from proxy.cluster.replication import Replication
from proxy.cluster.sync import IncomingSnapshot
from proxy.cluster.tags import SharingTags
from proxy.dialog.replica import is_dialog_tombstone
from proxy.errors import ReplicationDeltaBaseMissing
from proxy.registrar.binding import Binding, encode
from proxy.registrar.layout import TOMBSTONE_FLAG
from tests.simulation.node import Node
from tests.support.cluster.simulated_store import DESTINATIONS, DIALOGS, LOCATION, MemoryStore

Patch = tuple[type, str, Callable[..., object]]


def _forget_binding(self: Node, aor: bytes, others: list[Binding], fresh: Binding) -> None:
    bindings = others if fresh.flags & TOMBSTONE_FLAG else [*others, fresh]
    self.store.commit(LOCATION, aor, encode(bindings) if bindings else None, "edge")


def _forget_call(self: Node, key: bytes, body: bytes) -> None:
    self.store.commit(DIALOGS, key, None if is_dialog_tombstone(body) else body, "edge")


def _forget_destination(self: Node, key: bytes, body: bytes) -> None:
    gone = merge.extract_record_payload(body) is None
    self.store.commit(DESTINATIONS, key, None if gone else body, "edge")


def _any_order(self: LinkReceiver, after: int, upto: int) -> int:
    return 1


def _any_epoch(self: Cluster, link: PeerLink, frame: Frame) -> bool:
    if frame.sender_start_epoch > link.receiver.peer_start_epoch:
        self._on_peer_restart(link, frame.sender_start_epoch)
    return True


def _any_tag(self: SharingTags, epoch: int, known: int) -> bool:
    return epoch != known


def _last_arrival(
    self: MemoryStore, table: int, key: bytes, body: bytes, horizon: object
) -> bytes | None:
    form, ours = self.codecs[table], self.records.get((table, key))
    whole = form.expand_delta(body, ours)
    form.last_merge_used_both_records = False
    self.body_before_merge = ours
    if whole is None:
        raise ReplicationDeltaBaseMissing("a brief record")
    if ours == whole:
        return None
    self.commit(table, key, whole, "applied")
    return whole


def _any_number(self: IncomingSnapshot, number: int, end: object) -> bool:
    return True


def _ignore_change(self: Replication, table: int, key: bytes, body: bytes | None) -> bool:
    return False


def _never_ask(self: AntiEntropy, now: int) -> None:
    return None


MUTATIONS: dict[str, list[Patch]] = {
    "tombstones": [
        (Node, "write_bindings", _forget_binding),
        (Node, "write_call", _forget_call),
        (Node, "write_destination", _forget_destination),
    ],
    "sequence": [(LinkReceiver, "check_batch_order", _any_order)],
    "epochs": [(Cluster, "_check_peer_epoch", _any_epoch)],
    "tag-epochs": [(SharingTags, "is_newer_epoch", _any_tag)],
    "versions": [(MemoryStore, "merge_peer_record", _last_arrival)],
    "comparison": [(AntiEntropy, "_request_snapshot", _never_ask)],
}


@contextmanager
def switched_off(name: str) -> Iterator[None]:
    """Disable one safeguard for the duration of the context."""
    kept = [(owner, method, owner.__dict__[method]) for owner, method, _ in MUTATIONS[name]]
    for owner, method, instead in MUTATIONS[name]:
        setattr(owner, method, instead)
    try:
        yield
    finally:
        for owner, method, original in kept:
            setattr(owner, method, original)
