"""Detects that a node has lost calls before they got their CDRs, as in a power cut that no peer has survived.

The journal restores only the calls that were answered a second before. Only a peer that ran then has the others.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from workers.cdrs.catalog import GapCause, SourceGap
from workers.cdrs.store import StoreState, TableLoss

_PEER_WAIT_MS: Final = 30_000  # for the cluster link to come up after a boot


def note_start(state: StoreState, table_intact_since_ms: int, now_ms: int) -> None:
    """Record that the archiver starts, and whether the dialog table has lost records since it last ran."""
    source = state.catalog.own_source
    if source.reported_ms and not state.has_stopped_idle and state.table_intact_since_ms != table_intact_since_ms:
        loss = state.table_loss or TableLoss(last_running_ms=source.reported_ms, restarted_ms=now_ms)
        state.table_loss = loss.model_copy(update={"restarted_ms": now_ms})
    state.table_intact_since_ms = table_intact_since_ms
    state.has_stopped_idle = False
    source.add_restart(now_ms)


def settle_table_loss(state: StoreState, dialog_peers: Collection[int], now_ms: int) -> None:
    """Forget a loss if one of the peers that replicate dialogs ran throughout. Make it a gap if none reports that."""
    loss, source = state.table_loss, state.catalog.own_source
    if loss is None:
        return
    peers = [each for each in state.catalog.sources.values() if each.node in dialog_peers]
    if any(each.running_since_ms <= loss.last_running_ms <= loss.restarted_ms <= each.reported_ms for each in peers):
        state.table_loss = None
    elif not dialog_peers or abs(now_ms - loss.restarted_ms) > _PEER_WAIT_MS:
        first_ms = min(source.complete_until_ms or source.started_ms, now_ms)
        source.add_gap(SourceGap(cause=GapCause.LOST_CALLS, first_ms=first_ms, last_ms=now_ms))
        state.table_loss = None
