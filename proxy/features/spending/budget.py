"""The `Budget` class of the policy API."""

from __future__ import annotations

from datetime import UTC, tzinfo
from typing import NamedTuple


class Budget(NamedTuple):
    """The spending caps of a call, for `relay_to`. A cent is a hundredth of the rate decks' currency.

    The server reserves money before each attempt and throughout the call, and ends a call that the caps no longer pay
    for. The totals are in `[tables.spent]`, which `[service]` implies. See docs/spending.md.

    Example:
        await request.relay_to("carriers", budget=sipherd.Budget(user.aor, daily_cents=2000, cents_per_minute=20))
    """

    account: str
    """The payer, as `user@domain`."""

    daily_cents: int
    """The most that the account may spend from midnight to midnight, and from noon to noon."""

    cents_per_minute: int
    """The price at a gateway without a rate deck."""

    tenant_daily_cents: int | None = None
    """The cap that all accounts of the payer's domain share; None for none."""

    max_cents_per_minute: int | None = None
    """A gateway is skipped if its price per minute, with its connection fee, is higher. None allows any price."""

    destination: str = ""
    """The country that is called, such as "JM". Calls to countries that are new for the account can raise an alert."""

    zone: tzinfo = UTC
    """The time zone of midnight and noon."""
