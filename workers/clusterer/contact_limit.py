"""Enforces `[registrar] max_contacts` on AoRs whose bindings were accepted by different nodes."""

from __future__ import annotations

from proxy.errors import ShmError
from proxy.limits.counters import LOCK_TIMEOUTS
from proxy.registrar.edit import LocationEditor
from proxy.registrar.record import binding_count
from proxy.registrar.rules import RegistrarRules
from proxy.versions.hlc import HybridClock
from workers.runtime.child import ChildProcessContext
from workers.system.clocks import wall_ms


class MaxContactsEnforcer:
    """Enforces `max_contacts` on an AoR after a peer's bindings were merged into it.

    Excess bindings are removed as a local change, which replicates like any other.
    """

    def __init__(self, process_context: ChildProcessContext) -> None:
        self._process_context = process_context
        rules = RegistrarRules((), node=process_context.config.node.id, replicated=True)
        self._location_editor = LocationEditor(process_context.tables.location, rules, HybridClock())

    def enforce(self, aor: bytes, local_record: bytes, peer_record: bytes) -> None:
        """Remove an AoR's bindings in excess of `max_contacts` after its local record was merged with a peer's."""
        limit = self._process_context.config.registrar.max_contacts
        # a delta record (-1) only refreshes the bindings that are already here
        if binding_count(peer_record) < 0 or binding_count(local_record) + binding_count(peer_record) <= limit:
            return
        try:
            removed = self._location_editor.enforce_binding_limit_after_merge(
                aor, limit, (local_record, peer_record), wall_ms()
            )
        except ShmError:  # the peer applies the same limit
            self._process_context.tables.process_table.counters(self._process_context.process_table_row).add(
                LOCK_TIMEOUTS
            )
            return
        if removed:
            self._process_context.log.info("surplus contacts removed", aor=aor, contacts=removed)
