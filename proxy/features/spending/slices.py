"""Reserves the next part of a call from its payer's caps.

The totals change before the dialog record does, and a refund follows the record's change. So a crash or a failover
between the two can only count too much.
"""

from __future__ import annotations

from contextlib import suppress

from proxy.dialog.billing.charge import NO_CAP, Charge
from proxy.dialog.billing.reservation import Hold, Reservation
from proxy.errors import TableError
from proxy.features.spending.totals import Totals

# A call is renewed, or ended, this long before its money runs out. That leaves time for a failover.
RENEWAL_LEAD_S = 10
_MIN_SLICE_S = 10
_USUAL_SLICE_S = 60
# Most calls need no renewal if a slice has five minutes. That is taken only from a cap that hardly notices it.
_MAX_SLICE_S = 300
_LONG_SLICES_PER_CAP = 100
_SLICES_PER_CAP = 4  # even the last minutes of a cap are shared with other calls


class Slice:
    """The result of `reserve_slice`."""

    def __init__(self) -> None:
        self.holds: list[Hold] = []  # those that were added to the totals
        self.paid_s = 0  # the duration that the call's holds now pay for; 0 if a cap has refused
        self.total = 0  # the payer's, with this slice
        self.capped_account = b""  # the user or tenant whose cap has refused
        self.reached_cap = 0


def reserve_slice(totals: Totals, charge: Charge, reservation: Reservation, elapsed_s: int) -> Slice:
    """Add the money for a call's next seconds to the totals. Raise TableError, after adding nothing."""
    result, rate = Slice(), charge.rate
    least = rate.cost(1_000 * (elapsed_s + RENEWAL_LEAD_S + _MIN_SLICE_S))
    caps = [(charge.account, charge.cap)]
    if charge.tenant_cap != NO_CAP:
        caps.append((extract_tenant(charge.account), charge.tenant_cap))
    target = rate.cost(1_000 * (elapsed_s + _MAX_SLICE_S))
    usual = rate.cost(1_000 * (elapsed_s + _USUAL_SLICE_S))
    rooms: list[int] = []
    for account, cap in caps:
        room = cap - totals.read_period(account, totals.period - 1)
        left, held = max(room - totals.read_period(account, totals.period), 0), reservation.sum_holds(account)
        if held + left < least:
            return _refuse(totals, result, account, cap)
        target = min(target, max(held + left // _LONG_SLICES_PER_CAP, min(usual, held + left // _SLICES_PER_CAP)))
        if not rooms:
            result.total = cap - left
        rooms.append(room)
    paid_s = rate.longest_duration_s(max(target, least))
    target = rate.cost(1_000 * paid_s)
    for index in range(len(caps)):
        account, cap = caps[index]
        amount = target - reservation.sum_holds(account)
        if amount > 0 and not _take(totals, result, Hold(account, totals.period, amount), rooms[index]):
            return _refuse(totals, result, account, cap)
    result.total += max(target - reservation.sum_holds(charge.account), 0)
    result.paid_s = paid_s
    return result


def extract_tenant(account: bytes) -> bytes:
    """Return the account of a user's tenant, which is its domain."""
    return account.rpartition(b"@")[2]


def refund_holds(totals: Totals, holds: list[Hold]) -> None:
    """Return holds that the dialog record does not have. A locked table keeps them until they expire."""
    for hold in holds:
        with suppress(TableError):
            totals.refund(hold, hold.amount)


def _take(totals: Totals, result: Slice, hold: Hold, room: int) -> bool:
    try:
        if not totals.take(hold.account, hold.amount, room):
            return False
    except TableError:
        refund_holds(totals, result.holds)
        raise
    result.holds.append(hold)
    return True


def _refuse(totals: Totals, result: Slice, account: bytes, cap: int) -> Slice:
    refund_holds(totals, result.holds)
    result.holds = []
    result.capped_account = account
    result.reached_cap = cap
    return result
