"""The prices by class, and the caps that limit what a stolen password can cost."""

from __future__ import annotations

from typing import Final

import sipherd
from sipherd.service.base import ServiceBase
from sipherd.service.user_settings import UserSettings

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
_MAX_CENTS_PER_MINUTE: Final = 100


class Spending(ServiceBase):
    """The steps that decide what a call may cost."""

    def __init__(self, settings: sipherd.ServiceSettings) -> None:
        super().__init__(settings)
        self._cents_per_minute = _CENTS_PER_MINUTE | settings.cents_per_minute

    def find_price(self, number: sipherd.Number) -> int:
        """Return the cents per minute at a carrier without a rate deck: the highest of the number's classes."""
        return max(map(self._cents_per_minute.__getitem__, number.classes))

    def find_budget(self, payer: sipherd.User, number: sipherd.Number) -> sipherd.Budget | None:
        """Return the caps of a call; None for a free number of the caller's country, which always passes."""
        if number.is_free and not number.is_non_geographic:  # some carriers charge for +800
            return None
        settings: UserSettings = payer.settings
        price, limit = 0 if number.is_free else self.find_price(number), settings.max_cents_per_minute
        if limit is None:  # the default must not bar an expensive class that the user is allowed
            limit = max(_MAX_CENTS_PER_MINUTE, price)
        tenant_cap = settings.tenant_daily_cents
        return sipherd.Budget(payer.aor, settings.daily_cents, price, tenant_cap, limit, number.region, self.zone)
