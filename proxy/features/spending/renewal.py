"""Renews the reservation of an answered call, a slice at a time."""

from __future__ import annotations

from proxy.core.context import WorkerContext
from proxy.dialog.billing.charge import Charge, find_capped_charge
from proxy.dialog.billing.reservation import Hold, count_elapsed_s, put_reservation, read_reservation
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.optional_fields import CAUSE_FIELD
from proxy.dialog.timers.deadlines import confirm_dialog_without_ack
from proxy.errors import TableError
from proxy.features.policy_tools.services import PolicyServices
from proxy.features.spending.admission import open_totals
from proxy.features.spending.alerts import report_reached_cap
from proxy.features.spending.habits import check_habits
from proxy.features.spending.slices import RENEWAL_LEAD_S, extract_tenant, refund_holds, reserve_slice
from proxy.features.spending.totals import SPENDING_TABLE
from proxy.limits import causes

_LAST_RETRY_S = 4  # before the money runs out, for a table that is full or locked


def renew_reservation(worker: WorkerContext, dialog: Dialog) -> bool:
    """Reserve a call's next slice. Return False if the call must end; its next write then stores the cause."""
    if SPENDING_TABLE not in worker.features[PolicyServices].tables:  # a peer with another policy has reserved
        dialog.update(_put_renewal, [], [], 0)
        return True
    charge = find_capped_charge(dialog)
    if charge is None:  # a phone or voicemail has answered in place of a carrier
        holds = read_reservation(dialog).holds
        if dialog.update(_put_renewal, [], [], 0):
            refund_holds(open_totals(worker, 0), holds)
        return True
    cause = _extend(worker, dialog, charge)
    if cause:
        dialog.queue_optional_field_for_next_write(CAUSE_FIELD, cause)
    return not cause


def _extend(worker: WorkerContext, dialog: Dialog, charge: Charge) -> bytes:
    """Return the cause for which the call must end, or b"". The next sweep repeats a renewal that was not stored."""
    totals, reservation = open_totals(worker, charge.utc_offset_s), read_reservation(dialog)
    elapsed_s = count_elapsed_s(dialog, dialog.store)
    seconds_left = charge.rate.longest_duration_s(reservation.sum_holds(charge.account)) - elapsed_s
    accounts = [charge.account, extract_tenant(charge.account)]
    try:
        taken = reserve_slice(totals, charge, reservation, elapsed_s)
    except TableError:
        return causes.OVERLOAD if seconds_left <= _LAST_RETRY_S else b""
    if not taken.paid_s:
        if seconds_left > RENEWAL_LEAD_S:  # it is early, after a step of the clock or a dearer attempt
            return b""
        report_reached_cap(worker, dialog, charge, taken)
        return causes.SPENDING_CAP
    renew_at = worker.wall + taken.paid_s - elapsed_s - RENEWAL_LEAD_S + 1
    if not dialog.update(_put_renewal, taken.holds, accounts, renew_at):
        refund_holds(totals, taken.holds)
        return causes.OVERLOAD if seconds_left <= _LAST_RETRY_S else b""
    refund_holds(totals, [hold for hold in reservation.holds if hold.account not in accounts])
    added = sum(hold.amount for hold in taken.holds if hold.account == charge.account)
    check_habits(worker, dialog, totals, charge, taken.total, added)
    return b""


def _put_renewal(call: Dialog, added: list[Hold], accounts: list[bytes], renew_at: int) -> bool:
    """Add holds, and drop those of the other accounts, whose forwards were not answered."""
    reservation = read_reservation(call)
    reservation.holds = [hold for hold in reservation.holds if hold.account in accounts]
    for hold in added:
        reservation.add_hold(hold)
    reservation.renew_after_s = 0
    reservation.renew_at = renew_at
    if not call.is_live:
        return False
    # A node that writes the record becomes its owner, and the ACK may have gone to the previous one.
    if call.owner_node != call.store.rules.node_id:
        confirm_dialog_without_ack(call)
    return put_reservation(call, reservation)
