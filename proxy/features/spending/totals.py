"""What each account has spent or reserved, as counters in the replicated table `spent`.

A period is half a day. A cap limits the sum of two consecutive periods, so a night does not get the caps of two days.
A counter expires when it no longer counts. Amounts are in millionths.
"""

from __future__ import annotations

from urllib.parse import quote_from_bytes

from proxy.dialog.billing.reservation import Hold
from proxy.script_tables.table import ScriptTable

SPENDING_TABLE = "spent"
PERIOD_S = 43_200
_MAX_RACES = 4  # with other workers that reserve the last of a cap
_UNQUOTED = bytes(range(0x21, 0x7F))


def encode_account(account: bytes) -> bytes:
    """Return an account as it is stored. White space separates the stored fields."""
    for byte in account:
        if byte in b" \t\n":
            return quote_from_bytes(account, _UNQUOTED).encode()
    return account


class Totals:
    """The totals at one moment. `local_time_s` is the Unix time plus the offset of the caps' time zone."""

    def __init__(self, table: ScriptTable, local_time_s: int) -> None:
        self.table = table
        self.period = local_time_s // PERIOD_S
        self._lifetime_s = 2 * PERIOD_S - local_time_s % PERIOD_S

    def read_period(self, account: bytes, period: int) -> int:
        """Return an account's total of one period."""
        value = self.table.get(_make_key(account, period))
        return max(value, 0) if isinstance(value, int) else 0

    def take(self, account: bytes, amount: int, room: int) -> bool:
        """Add to an account's total, unless the current period's part would exceed `room`. Raise TableError."""
        key = _make_key(account, self.period)
        for _ in range(_MAX_RACES):
            if self.table.increment(key, amount, self._lifetime_s) <= room:
                return True
            if self.table.increment(key, -amount) + amount > room:
                break
        return False

    def add(self, account: bytes, amount: int) -> None:
        """Add money that is already spent, whatever the cap. Raise TableError."""
        self.table.increment(_make_key(account, self.period), amount, self._lifetime_s)

    def refund(self, hold: Hold, amount: int) -> None:
        """Return part of a hold, unless its total has expired or was reset. Raise TableError."""
        amount = min(amount, self.read_period(hold.account, hold.period)) if amount > 0 else 0
        if amount:
            self.table.increment(_make_key(hold.account, hold.period), -amount)


def list_total_keys(account: bytes, now: int) -> list[bytes]:
    """Return the keys that an account's unexpired totals can have at a Unix time, in any time zone."""
    return [_make_key(account, now // PERIOD_S + offset) for offset in range(-2, 3)]


def _make_key(account: bytes, period: int) -> bytes:
    return b"total %d %b" % (period, account)
