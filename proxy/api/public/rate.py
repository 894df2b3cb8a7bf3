"""A carrier's price for a number, as a policy sees it."""

from __future__ import annotations

from decimal import Decimal
from typing import NamedTuple

from proxy.core.proxy_request import ProxyRequest
from proxy.dialog.billing import rate
from proxy.features.gateways.deck_rate import find_deck_prefix, find_deck_rate
from proxy.features.gateways.gateway_sets import Gateways


class Rate(NamedTuple):
    """A row of a carrier's rate deck, as `Request.rate` returns it.

    Attributes:
        prefix: The longest prefix of the number in the deck, such as "4915".
        per_minute: The price per minute.
        connection_fee: What each answered call costs in addition.
        first_increment: The seconds that are billed at least.
        increment: The seconds to which the rest of a call is rounded up.

    Example:
        if (rate := request.rate("north")) and rate.per_minute > 1:
            request.reply(403)
    """

    prefix: str
    per_minute: Decimal
    connection_fee: Decimal
    first_increment: int
    increment: int

    def cost(self, seconds: float) -> Decimal:
        """Return what an answered call of this duration costs.

        Example:
            if rate := request.rate("north"):
                request.log("three minutes", cost=rate.cost(180))
        """
        per_minute, fee = (int(each * rate.MICROS_PER_UNIT) for each in (self.per_minute, self.connection_fee))
        exact = rate.Rate(per_minute, fee, self.first_increment, self.increment)
        return _to_decimal(exact.cost(round(1_000 * seconds)))


def find_public_rate(request: ProxyRequest, gateway_name: str) -> Rate | None:
    """Return a gateway's rate for the number in the Request-URI, or None. Raise ValueError for an unknown name."""
    gateways = request.worker.features.get(Gateways)
    if gateways is None or (gateway := gateways.gateway(gateway_name)) is None:
        raise ValueError(f"there is no gateway {gateway_name}")
    if (found := find_deck_rate(request, gateway)) is None:
        return None
    amounts = _to_decimal(found.per_minute), _to_decimal(found.connection_fee)
    return Rate(find_deck_prefix(request, gateway) or "", *amounts, found.first_increment_s, found.increment_s)


def _to_decimal(amount: int) -> Decimal:
    return Decimal(rate.format_amount(amount))
