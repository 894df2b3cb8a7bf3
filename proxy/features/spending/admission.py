"""Prices an attempt at a gateway, and reserves its first slice before the INVITE is sent."""

from __future__ import annotations

from datetime import datetime, tzinfo
from functools import lru_cache

from proxy.core.context import WorkerContext
from proxy.core.policy_rejections import reply_with_cause
from proxy.core.proxy_request import ProxyRequest
from proxy.dialog.billing.charge import NO_CAP, PRICED_BY_DECK, PRICED_BY_POLICY, UNPRICED, Charge, add_charge
from proxy.dialog.billing.rate import MICROS_PER_CENT, Rate
from proxy.dialog.billing.rejection_sources import REJECTED_BY_OVERLOAD_CONTROL, REJECTED_BY_POLICY
from proxy.dialog.billing.reservation import put_reservation, read_reservation
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.optional_fields import CHARGES_FIELD
from proxy.errors import CorruptRecord, TableError
from proxy.features.dialog_tracking.call_setup.invoice_numbers import encode_invoice_numbers
from proxy.features.dialog_tracking.profiles import track_call
from proxy.features.policy_tools.services import PolicyServices
from proxy.features.spending.alerts import report_reached_cap
from proxy.features.spending.budget import Budget
from proxy.features.spending.habits import check_habits
from proxy.features.spending.slices import RENEWAL_LEAD_S, Slice, refund_holds, reserve_slice
from proxy.features.spending.totals import SPENDING_TABLE, Totals, encode_account
from proxy.limits import causes
from proxy.sip.grammar import as_bytes

_FREE = Rate(0)
_MAX_DESTINATION_LENGTH = 3
_MAX_CAP_CENTS = 10**14  # keeps a total within a table's integers
_ZONE_CHANGE_INTERVAL_S = 900  # clocks change only on a quarter of an hour
_RESPONSE_BY_CAUSE = {
    causes.SPENDING_CAP: (403, "Spending cap reached"),
    causes.PRICE_LIMIT: (403, "Price too high"),
    causes.OVERLOAD: (503, ""),
}


class Refusal:
    """Why a budget does not allow an attempt. `refused` is given if a cap is the reason."""

    def __init__(self, cause: bytes, charge: Charge, refused: Slice | None = None) -> None:
        self.cause = cause
        self._charge = charge
        self._refused = refused

    def reject(self, request: ProxyRequest) -> int:
        """Reject a call that no gateway could be tried for, and return the status."""
        if self._refused is not None and request.dialog is not None:
            report_reached_cap(request.worker, request.dialog, self._charge, self._refused)
        status, phrase = _RESPONSE_BY_CAUSE[self.cause]
        source = REJECTED_BY_OVERLOAD_CONTROL if self.cause == causes.OVERLOAD else REJECTED_BY_POLICY
        reply_with_cause(request, status, phrase, b"", b"", source, self.cause)
        return status


def admit_attempt(
    request: ProxyRequest, gateway: bytes, deck_rate: Rate | None, budget: Budget | None
) -> Refusal | None:
    """Store the price of an INVITE at a gateway, and reserve money for it. Return None if it may be sent."""
    dialog = request._dialog()
    if budget is None or request._is_emergency():
        if deck_rate is not None or (dialog is not None and dialog.get_optional_field(CHARGES_FIELD)):
            _store_price(request, gateway, deck_rate)
        return None
    charge = _make_charge(request, gateway, deck_rate, budget)
    limit = budget.max_cents_per_minute
    if limit is not None and charge.rate.per_minute + charge.rate.connection_fee > limit * MICROS_PER_CENT:
        return Refusal(causes.PRICE_LIMIT, charge)
    if dialog is None and track_call(request):
        dialog = request._dialog()
    if dialog is None:
        return Refusal(causes.OVERLOAD, charge)
    if charge.rate.is_free():
        charge.account = b""
        dialog.update_or_retry(add_charge, charge.encode())
        return None
    try:
        return _reserve(request.worker, dialog, charge)
    except TableError:
        return Refusal(causes.OVERLOAD, charge)


def open_totals(worker: WorkerContext, utc_offset_s: int) -> Totals:
    """Return the totals at the time that the policy sees. Raise RuntimeError without the table."""
    services = worker.features[PolicyServices]
    table = services.tables.get(SPENDING_TABLE)
    if table is None:
        raise RuntimeError(f"a budget needs [tables.{SPENDING_TABLE}]")
    return Totals(table, (worker.wall_ms + services.clock_offset_ms) // 1_000 + utc_offset_s)


def _store_price(request: ProxyRequest, gateway: bytes, rate: Rate | None) -> None:
    """Store the price of an attempt that no cap applies to, for the CDR."""
    if request._dialog() is None and request.worker.dialog_tracker is not None:
        track_call(request)
    dialog = request._dialog()
    if dialog is not None:
        charge = Charge(gateway, _read_number(request), rate or _FREE, UNPRICED if rate is None else PRICED_BY_DECK)
        dialog.update_or_retry(add_charge, charge.encode())


def _make_charge(request: ProxyRequest, gateway: bytes, deck_rate: Rate | None, budget: Budget) -> Charge:
    if deck_rate is None:
        charge = Charge(gateway, _read_number(request), _make_rate(budget.cents_per_minute), PRICED_BY_POLICY)
    else:
        charge = Charge(gateway, _read_number(request), deck_rate, PRICED_BY_DECK)
    if not budget.account or len(budget.destination) > _MAX_DESTINATION_LENGTH:
        raise ValueError('a budget needs an account, and its destination must be a code such as "US"')
    charge.account = encode_account(as_bytes(budget.account))
    charge.destination = encode_account(as_bytes(budget.destination))
    charge.cap = _convert_cap(budget.daily_cents)
    has_tenant_cap = budget.tenant_daily_cents is not None and "@" in budget.account
    charge.tenant_cap = _convert_cap(budget.tenant_daily_cents or 0) if has_tenant_cap else NO_CAP
    now = (request.worker.wall_ms + request.worker.features[PolicyServices].clock_offset_ms) // 1_000
    charge.utc_offset_s = _find_utc_offset_s(budget.zone, now // _ZONE_CHANGE_INTERVAL_S)
    return charge


def _reserve(worker: WorkerContext, dialog: Dialog, charge: Charge) -> Refusal | None:
    if len(dialog.forward_key) > 0:  # another forward may have reserved
        dialog.reload()
    totals = open_totals(worker, charge.utc_offset_s)
    taken = reserve_slice(totals, charge, read_reservation(dialog), 0)
    if not taken.paid_s:
        return Refusal(causes.SPENDING_CAP, charge, taken)
    try:
        is_stored = dialog.update(_put_attempt, charge.encode(), taken) is not None
    except CorruptRecord:  # too large
        is_stored = False
    if not is_stored:
        refund_holds(totals, taken.holds)
        return Refusal(causes.OVERLOAD, charge)
    check_habits(worker, dialog, totals, charge, taken.total, 0)
    return None


def _put_attempt(call: Dialog, line: bytes, taken: Slice) -> bool:
    add_charge(call, line)
    reservation = read_reservation(call)
    for hold in taken.holds:
        reservation.add_hold(hold)
    renew_after_s = taken.paid_s - RENEWAL_LEAD_S
    # An earlier attempt at a higher price may still be answered.
    reservation.renew_after_s = min(reservation.renew_after_s or renew_after_s, renew_after_s)
    return put_reservation(call, reservation)


def _read_number(request: ProxyRequest) -> bytes:
    return encode_account(encode_invoice_numbers(request.forwarding).partition(b"\0")[0])


def _convert_cap(cents: int) -> int:
    return min(max(cents, 0), _MAX_CAP_CENTS) * MICROS_PER_CENT


@lru_cache(maxsize=256)
def _make_rate(cents_per_minute: int) -> Rate:
    return Rate(cents_per_minute * MICROS_PER_CENT)


@lru_cache(maxsize=256)
def _find_utc_offset_s(zone: tzinfo, interval: int) -> int:
    offset = datetime.fromtimestamp(interval * _ZONE_CHANGE_INTERVAL_S, zone).utcoffset()
    return 0 if offset is None else int(offset.total_seconds())
