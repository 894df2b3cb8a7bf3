"""Removal of expired bindings from the location table, one AoR at a time, by the timekeeper."""

from __future__ import annotations

from typing import NamedTuple

from proxy.registrar.binding import Faults
from proxy.registrar.commit import commit_record
from proxy.registrar.layout import LAST_VERSION
from proxy.registrar.record import binding_count, units_of
from proxy.registrar.replica import BindingsCodec
from proxy.shm.layout import NOBODY
from proxy.shm.table import Table

ATTEMPTS = 8  # a record that changes this often is being refreshed, not expiring
FORM = BindingsCodec()


class ExpiryHorizon(NamedTuple):
    """Cutoffs that decide which bindings and tombstones have expired."""

    node: int  # this node's ID
    now: int  # Unix time
    grace: int  # bindings registered on other nodes expire this many seconds later
    before: int  # tombstones with lower versions can be dropped

    def is_over(self, expires: int, origin: int) -> bool:
        """Return True if a binding registered on node `origin` has expired."""
        return 0 < expires <= self.now - (0 if origin == self.node else self.grace)


def alone(node: int, now: int) -> ExpiryHorizon:
    """Return the expiry cutoffs for a standalone server, which needs no tombstones."""
    return ExpiryHorizon(node, now, 0, LAST_VERSION)


def expire(table: Table, key: bytes, horizon: ExpiryHorizon, faults: Faults | None = None) -> int:
    """Remove the expired bindings of one AoR and return their number."""
    for _ in range(ATTEMPTS):
        payload, stamp = table.snapshot(key)
        if payload is None:
            return 0
        if binding_count(payload) < 0:
            if faults is not None:
                faults.corrupt += 1
            # Delete a corrupt record, which would otherwise stay due forever.
            if table.commit(key, stamp, None, 0, 0):
                return 0
            continue
        kept = FORM.prune(payload, *horizon)
        if kept is payload:
            return 0
        if commit_record(table, key, stamp, kept):
            return _bindings(payload) - _bindings(kept)
        if faults is not None:
            faults.conflicts += 1
    return 0


def _bindings(record: bytes | None) -> int:
    return 0 if record is None else units_of(record, binding_count(record)) % NOBODY
