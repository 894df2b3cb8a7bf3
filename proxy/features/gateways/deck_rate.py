"""The prices of a call in the carriers' rate decks, and the order of gateways that follows from them."""

from __future__ import annotations

from proxy.core.context import WorkerContext
from proxy.core.proxy_request import ProxyRequest
from proxy.dialog.billing.rate import Rate
from proxy.features.gateways.gateway_sets import Gateways
from proxy.features.policy_tools.services import PolicyServices
from proxy.gateways.deck import TYPICAL_CALL_MS, unpack_prefix
from proxy.gateways.gateway import Gateway, GatewaySet
from proxy.gateways.rate_table import RateTable, pack_number
from proxy.gateways.selection import RankedGateways
from proxy.numbers.parsing import parse_number

_COST_WITHOUT_RATE = 1 << 62


def find_deck_rate(request: ProxyRequest, gateway: Gateway) -> Rate | None:
    """Return the rate in a gateway's deck for the number in the Request-URI.

    The result is None without a deck or a row, and for a blocked prefix, an emergency call or a short code.
    """
    table = _find_table(request.worker.features[Gateways], gateway)
    number_key = 0 if table is None else _pack_called_number(request)
    if table is None or not number_key:
        return None
    return table.read_rate(table.find_row(number_key, _read_time(request.worker)))


def find_deck_prefix(request: ProxyRequest, gateway: Gateway) -> str | None:
    """Return the prefix in a gateway's deck that prices or blocks the number in the Request-URI, or None."""
    table, number_key = _find_table(request.worker.features[Gateways], gateway), _pack_called_number(request)
    if table is None or not number_key:
        return None
    row = table.find_row(number_key, _read_time(request.worker))
    return None if row < 0 else table.read_prefix(row)


def order_by_cost(request: ProxyRequest, gateways: Gateways, gateway_set: GatewaySet) -> GatewaySet:
    """Return the gateways of a set that take a call, cheapest first; the set itself if no deck applies.

    A gateway whose deck lacks or blocks the number is left out. One without a deck comes last.
    """
    if not gateways.rate_tables or not request.forwarding.is_invite:
        return gateway_set
    number_key = _pack_called_number(request)
    if not number_key:
        return gateway_set
    now = _read_time(request.worker)
    ranks: dict[Gateway, tuple[int, int, int]] = {}
    has_rate = False
    unlisted = []
    for gateway in gateway_set.members:
        table = _find_table(gateways, gateway)
        if table is None or table.starts_at > now:
            ranks[gateway] = _COST_WITHOUT_RATE, 0, gateway.priority
            continue
        row = table.find_row(number_key, now)
        rate = table.read_rate(row)
        if rate is not None:
            has_rate = True
            ranks[gateway] = rate.cost(TYPICAL_CALL_MS), rate.first_increment_s + rate.increment_s, gateway.priority
        elif row < 0:
            unlisted.append(gateway)
    if not has_rate and len(ranks) == len(gateway_set.members):
        return gateway_set
    if unlisted and not has_rate and _is_toll_free(number_key):  # many decks omit what costs nothing
        for gateway in unlisted:
            ranks[gateway] = _COST_WITHOUT_RATE, 0, gateway.priority
    return RankedGateways(gateway_set, ranks)


def _find_table(gateways: Gateways, gateway: Gateway) -> RateTable | None:
    return gateways.rate_tables.get(gateway.name)


def _pack_called_number(request: ProxyRequest) -> int:
    return 0 if request._is_emergency() else pack_number(request._parsed_uri().user)


def _read_time(worker: WorkerContext) -> int:
    """Return the time that the policy sees, which `explain` and the test kit can set."""
    offset_ms: int = worker.features[PolicyServices].clock_offset_ms
    return (worker.wall_ms + offset_ms) // 1_000


def _is_toll_free(number_key: int) -> bool:
    number = parse_number("+" + unpack_prefix(number_key))
    return number is not None and "toll_free" in number.classes
