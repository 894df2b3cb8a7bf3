"""Dynamic routing, as in OpenSIPS' drouting: choose the gateways for a dialled number.

Among the currently active rules of the caller's group with the longest matching prefix, the one
with the highest priority wins. A rule lists gateways and carriers; a carrier is a list of gateways.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from proxy.gateways.gateway import Gateway, GatewaySet
from proxy.gateways.route_table import RouteTable
from proxy.gateways.selection import ORDER_AS_LISTED

SORT_ALGORITHM_BY_WEIGHT = "W"
NO_TIME_RECURRENCE = -1

RandomFloatFunction = Callable[[], float]
# (name, weight) pairs; a carrier's name starts with #
WeightedDestinationNames = list[tuple[str, int]]


class DynamicRoutingRule(NamedTuple):
    """A dynamic routing rule, from a row of dr_rules."""

    id: int
    priority: int
    time_window_index: int  # index of its time recurrence, or `NO_TIME_RECURRENCE`
    destination_sort_algorithm: str  # "W" = by weight; otherwise in listed order
    destinations: WeightedDestinationNames
    attrs: str = ""


class Carrier(NamedTuple):
    """A carrier (a named list of gateways), from a row of dr_carriers."""

    enabled: bool
    use_only_first_gateway: bool
    gateway_sort_algorithm: str
    gateway_names: WeightedDestinationNames
    attrs: str = ""


class Routes(GatewaySet):
    """The gateways for one call, in failover order. The object is false if it is empty."""

    def __init__(self, members: list[Gateway], prefix: str = "", rule: DynamicRoutingRule | None = None) -> None:
        GatewaySet.__init__(self, members, ORDER_AS_LISTED)
        self.prefix = prefix
        self.rule = rule
        self.attrs = rule.attrs if rule else ""
        self.set_name = ""  # the set whose timeouts apply, if the members were chosen from one

    def __bool__(self) -> bool:
        return bool(self.members)


class DynamicRouter:
    """The router that chooses gateways for a dialled number by prefix, like OpenSIPS' drouting.

    A `RouteTable` maps each prefix to its encoded rules. The callback `decode` parses them into
    rules.
    """

    def __init__(
        self,
        route_table: RouteTable,
        gateways: dict[str, Gateway],
        carriers: dict[str, Carrier],
        group_id_by_user: dict[str, int],
        decode: Callable[[bytes], list[DynamicRoutingRule]],
        is_enabled: Callable[[str], bool] | None = None,
    ) -> None:
        self.route_table = route_table
        self.gateways = gateways
        self.carriers = carriers
        self.group_id_by_user = group_id_by_user  # group ID by user@domain or by user name
        self._rule_decoder = decode
        self._is_carrier_enabled = is_enabled or (lambda name: carriers[name].enabled)

    def find_caller_group(self, user: str, domain: str) -> int:
        """Return a caller's routing group, or 0 if the caller has none."""
        group = self.group_id_by_user.get(f"{user}@{domain.removesuffix('.')}")
        return self.group_id_by_user.get(user, 0) if group is None else group

    def find_rule(self, number: str, group: int) -> tuple[str, DynamicRoutingRule] | None:
        """Return (matched prefix, rule) for a number, or None if no rule applies."""
        digits = number.encode()
        for prefix, value in self.route_table.matching_prefixes(group, digits):
            if not prefix and digits.startswith(b"+"):
                break  # no rule matched with the +, so retry without it
            for rule in self._rule_decoder(value):  # in order of decreasing priority
                if rule.time_window_index == NO_TIME_RECURRENCE or self.route_table.is_time_window_active(
                    rule.time_window_index
                ):
                    return prefix.decode(), rule
        return self.find_rule(number.lstrip("+"), group) if digits.startswith(b"+") else None

    def select_gateways(self, number: str, group: int, random_float: RandomFloatFunction) -> Routes:
        """Return the gateways for a dialled number in failover order, skipping undefined gateway names."""
        match = self.find_rule(number, group)
        if match is None:
            return Routes([])
        prefix, rule = match
        members: list[Gateway] = []
        for name in order_destinations(rule.destinations, rule.destination_sort_algorithm, random_float):
            for gateway in self._gateways_of_destination(name, random_float):
                if gateway not in members:
                    members.append(gateway)
        return Routes(members, prefix, rule)

    def _gateways_of_destination(self, name: str, random_float: RandomFloatFunction) -> list[Gateway]:
        """Return the gateways for one name in a routing rule's destination list. The name is that
        of a gateway or of a carrier. Undefined gateways and disabled carriers are skipped.
        """
        if not name.startswith("#"):
            return [self.gateways[name]] if name in self.gateways else []
        carrier = self.carriers.get(name[1:])
        if carrier is None or not self._is_carrier_enabled(name[1:]):
            return []
        names = order_destinations(carrier.gateway_names, carrier.gateway_sort_algorithm, random_float)
        if carrier.use_only_first_gateway:
            del names[1:]
        return [self.gateways[item] for item in names if item in self.gateways]


def order_destinations(
    destinations: WeightedDestinationNames, order: str, random_float: RandomFloatFunction
) -> list[str]:
    """Return gateway and carrier names in the order in which to try them: as listed, or shuffled by
    weight if `order` is "W".
    """
    if order != SORT_ALGORITHM_BY_WEIGHT:
        return [name for name, _ in destinations]
    remaining = list(destinations)
    ordered: list[str] = []
    while remaining:
        threshold = random_float() * sum([weight for _, weight in remaining])
        for index, (name, weight) in enumerate(remaining):
            threshold -= weight
            if threshold < 0 or index == len(remaining) - 1:
                ordered.append(name)
                del remaining[index]
                break
    return ordered
