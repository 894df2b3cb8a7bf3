"""Decides whether a party that misses its pings is lost, or may be changing its network (rule R35)."""

from __future__ import annotations

from proxy.core.context import WorkerContext
from proxy.core.next_hop.moved_phones import find_moved_party
from proxy.dialog.billing.call_end import observe_earlier_end
from proxy.dialog.legs.reachability import put_unreachable_since, read_address_time_ms, read_unreachable_since
from proxy.dialog.view import Party
from proxy.registrar.devices import arrival_time_ms


def note_missed_ping(party: Party, sent_at: int) -> None:
    """Start a party's grace period with a ping that is overdue or undeliverable, unless it has already begun."""
    if not read_unreachable_since(party):
        party.update_or_retry(put_unreachable_since, sent_at)


def is_heard_from_since(worker: WorkerContext, party: Party, sent_at_ms: int) -> bool:
    """Return True if a party has responded, sent a request or changed its address since an overdue ping was sent."""
    device = find_moved_party(worker, party)
    if (read_address_time_ms(party) if device is None else arrival_time_ms(device)) > sent_at_ms:
        party.update(put_unreachable_since, 0)
        return True
    return not 0 < read_unreachable_since(party) <= sent_at_ms // 1_000


def is_grace_period_over(party: Party) -> bool:
    """Return True if a party has been unreachable for `[dialog] reconnect_grace`."""
    store = party.dialog.store
    unreachable_s = store.wall - (read_unreachable_since(party) or store.wall)
    return unreachable_s + 1 >= store.rules.timer_settings.reconnect_grace_s  # the first ping may have been late


def has_missed_pings_across_failovers(worker: WorkerContext, party: Party) -> bool:
    """Return True if a party has been silent for its grace period and a further ping timeout.

    A timeout would have ended the call by then, unless failovers have kept interrupting the pings.
    """
    since = read_unreachable_since(party)
    timeout_s = worker.transaction_layer.transaction_timeout_s
    limit_s = max(party.dialog.store.rules.timer_settings.reconnect_grace_s, timeout_s) + timeout_s
    if not since or worker.wall < since + limit_s:
        return False
    return party.is_in_call and not is_heard_from_since(worker, party, since * 1_000)


def observe_first_missed_ping(party: Party) -> None:
    """End a call between two phones at the first ping that one of them has missed, if there is one.

    This is for a call that the other phone no longer has. It has ended at an unknown time, for example by the BYE of a
    node that was cut off just then.
    """
    call, since_ms = party.dialog, read_unreachable_since(party) * 1_000
    if since_ms and not party.is_gateway() and not party.other.is_gateway():
        observe_earlier_end(call, since_ms, [party])
