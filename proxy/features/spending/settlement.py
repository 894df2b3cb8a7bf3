"""Replaces an ended call's reservation by its cost."""

from __future__ import annotations

from proxy.dialog.billing.charge import NO_CAP, compute_cost, find_capped_charge
from proxy.dialog.billing.reservation import read_reservation
from proxy.dialog.view import DialogView
from proxy.features.spending.slices import extract_tenant
from proxy.features.spending.totals import Totals
from proxy.script_tables.table import ScriptTable


def settle_call(table: ScriptTable, call: DialogView, now: int) -> None:
    """Refund what a call has not used, and add what it has used beyond its holds. Raise TableError.

    Call this once, after the record has been removed, so that a crash cannot repeat a refund.
    """
    charge = find_capped_charge(call)
    totals = Totals(table, now if charge is None else now + charge.utc_offset_s)
    unpaid_by_account = {}
    if charge is not None:
        cost = unpaid_by_account[charge.account] = compute_cost(call, charge)
        if charge.tenant_cap != NO_CAP:
            unpaid_by_account[extract_tenant(charge.account)] = cost
    for hold in read_reservation(call).holds:
        used = min(hold.amount, unpaid_by_account.get(hold.account, 0))
        if used:
            unpaid_by_account[hold.account] -= used
        totals.refund(hold, hold.amount - used)
    for account, unpaid in unpaid_by_account.items():
        if unpaid:
            totals.add(account, unpaid)
