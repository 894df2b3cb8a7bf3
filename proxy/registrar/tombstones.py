"""Tombstones: markers that tell other cluster nodes that a binding has been removed.

Without a tombstone, a node that missed the removal would bring the binding back (rule R11 in
ARCHITECTURE.md).

Expiry is not replicated. A binding's `expires` time refers to the clock of the node on which it was
registered. Other nodes keep the binding for a grace time of 5 s plus twice the measured clock
offset. An expired binding from a peer is accepted only if it replaces an older one.

A tombstone can be dropped when either condition holds:

1. Every binding that it could delete has expired. Its age must exceed the sum of
   `ClusterTimers.max_replicated_record_lifetime_s` (the longest registration, 7200 s), the grace
   time and twice `max_clock_lead_ms` (the permitted clock skew).
2. Every node has it, and it is ten minutes old, so that no earlier replication frame can still be
   in flight. Each node's heartbeat reports the time up to which its changes have
   reached all nodes; `max_clock_lead_ms` is subtracted from that time.

The dialog table has tombstones too, for ended calls. These are numerous, so they are dropped as
soon as every node has them, without the ten minutes. That is safe because every node that could
send an older state of the call has confirmed the newer one.

Tombstone-only location records may fill a quarter of the table, provided that a sixteenth of the
table stays free (`TombstoneCollector`). Beyond that they are dropped as soon as every node has
them. If that is not enough, the oldest are dropped anyway and counted (`removals_forgotten`),
because new registrations have priority. While the limit is exceeded, a REGISTER that removes a
contact unknown to this node succeeds without leaving a tombstone, so that such requests cannot fill
the table.

If records can live forever, set `ClusterTimers.max_replicated_record_lifetime_s` to 0. Only the
second condition then applies, so the other nodes keep their tombstones for as long as one node is
down.
"""

from __future__ import annotations

from proxy.limits.bounds import MAX_CONTACT_TOMBSTONES
from proxy.registrar.binding import Binding
from proxy.registrar.layout import EXPIRY_TIME_OF_TOMBSTONES, TOMBSTONE_FLAG, WILDCARD_CONTACT

_MAX_TOMBSTONES_PER_AOR = MAX_CONTACT_TOMBSTONES


def binding_key(binding: Binding) -> bytes:
    """Return the key that identifies a binding within its AoR, on every node.

    For an outbound flow (RFC 5626), the key is the instance and reg-id. Otherwise it is the contact
    URI.
    """
    if binding.reg_id == 0:
        return binding.contact
    return binding.instance.lower() + b"\0%d" % binding.reg_id


def make_binding_tombstone(binding: Binding, now: int, node: int) -> Binding:
    """Return the marker (tombstone) that tells other cluster nodes that a binding was removed.

    It holds only the fields that identify the binding. The calling code assigns its version.
    """
    tombstone = Binding(b"" if binding.reg_id else binding.contact)
    if binding.reg_id:
        tombstone.instance = binding.instance
        tombstone.reg_id = binding.reg_id
    tombstone.flags = TOMBSTONE_FLAG
    tombstone.expires_at = EXPIRY_TIME_OF_TOMBSTONES
    tombstone.modified_at = now
    tombstone.origin_node = node
    return tombstone


def make_bindings_for_wildcard_contact() -> list[Binding]:
    """Return a list whose only element is a placeholder binding with the contact `*`. As in a
    REGISTER with `Contact: *`, it stands for all bindings of an AoR.
    """
    return [Binding(WILDCARD_CONTACT)]


def is_wildcard_tombstone(binding: Binding) -> bool:
    """Return True if `binding` is the marker that `Contact: *` has removed all older bindings."""
    return binding.flags & TOMBSTONE_FLAG != 0 and binding.contact == WILDCARD_CONTACT


def make_binding_tombstones(bindings: list[Binding], now: int, node: int) -> list[Binding]:
    """Return a removal marker (tombstone) for each binding; call this before modifying them."""
    return [make_binding_tombstone(binding, now, node) for binding in bindings]


def combine_bindings_and_tombstones(
    live_bindings: list[Binding], previous_entries: list[Binding], new_tombstones: list[Binding], version: int
) -> list[Binding]:
    """Return the entries to store for an AoR: the live bindings and the tombstones.

    The tombstones (removal markers) are the old ones in `previous_entries` plus `new_tombstones`,
    which get the version `version`. A tombstone is omitted if its binding is in `live_bindings`, or
    if it is older than a `Contact: *` tombstone. If there are too many tombstones, only the newest
    are kept.
    """
    names = {binding_key(binding) for binding in live_bindings}
    tombstone_by_key: dict[bytes, Binding] = {}
    for old in previous_entries:
        if old.flags & TOMBSTONE_FLAG:
            tombstone_by_key[binding_key(old)] = old
    for item in new_tombstones:
        item.replication_version = version
        tombstone_by_key[binding_key(item)] = item
    wildcard = tombstone_by_key.get(WILDCARD_CONTACT)
    wildcard_version = 0 if wildcard is None else wildcard.replication_version
    tombstones = [
        item
        for name, item in tombstone_by_key.items()
        if name not in names and item.replication_version >= wildcard_version
    ]
    if len(tombstones) > _MAX_TOMBSTONES_PER_AOR:
        tombstones.sort(key=_newest_first_sort_key)
        del tombstones[_MAX_TOMBSTONES_PER_AOR:]
    return live_bindings + tombstones


def _newest_first_sort_key(tombstone: Binding) -> int:
    return -tombstone.replication_version
