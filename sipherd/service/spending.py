"""The daily spending cap, which limits what a stolen password can cost. It is not a bill."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, Final

import sipherd
from sipherd.service.base import PROFILE, TABLE, ServiceBase

_CENTS_PER_MINUTE: Final[dict[sipherd.NumberClass, int]] = {
    "national": 1,
    "mobile": 5,
    "international": 20,
    "toll_free": 0,  # from abroad, it is international too
    "shared_cost": 20,
    "personal": 200,
    "premium": 200,
    "unknown": 200,
    "satellite": 800,
}
# Timeouts are checked once a second, and a late BYE must not start another minute.
_HANG_UP_MARGIN_S: Final = 3


class Spending(ServiceBase):
    """Prices calls by the classes of their numbers, and counts what each user has spent today."""

    def __init__(self, settings: sipherd.ServiceSettings) -> None:
        super().__init__(settings)
        self._cents_per_minute = _CENTS_PER_MINUTE | settings.cents_per_minute

    def find_price(self, number: sipherd.Number) -> int:
        """Return the price of a call in cents per minute: the highest of the number's classes."""
        return 0 if number.is_free else max([self._cents_per_minute[name] for name in number.classes])

    def count_minutes_left(self, server: sipherd.Server, payer: sipherd.User, price: int) -> int:
        """Return for how many minutes at a price, which is not 0, the rest of a user's cap pays."""
        spent = int(server.table(TABLE).get(self._spending_key(server, payer.aor), 0))
        cap: int = payer.settings.daily_cents
        return max(cap - spent, 0) // price

    def start_charging(self, request: sipherd.Request, price: int, minutes: int) -> None:
        """Store a call's price for its CDR, and end the call before it exceeds these minutes."""
        if dialog := request.dialog:
            dialog.set_variable("price", str(price))
            if (seconds := 60 * minutes - _HANG_UP_MARGIN_S) < dialog.timeout:
                dialog.set_timeout(seconds)

    def add_to_spending(self, server: sipherd.Server, cdr: Mapping[str, Any]) -> None:
        """Add the price of a call that has ended to what its payer has spent today."""
        cents = math.ceil(cdr["duration"] / 60) * int(cdr["variables"].get("price", 0))
        if cents and [PROFILE, cdr["billed_to"]] in cdr["profiles"]:
            server.table(TABLE).increment(self._spending_key(server, cdr["billed_to"]), cents)

    def _spending_key(self, server: sipherd.Server, aor: str) -> str:
        return f"{server.now(self.zone).date().isoformat()} {aor}"
