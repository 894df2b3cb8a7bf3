"""Which gateways carry a call to a number: OpenSIPS' dynamic routing.

Of the rules in the caller's group with the longest prefix of the number that hold just now, the one
with the highest priority counts. It lists gateways and carriers; a carrier is a list of gateways.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import NamedTuple

from proxy.gateways.choice import LISTED
from proxy.gateways.gateway import Gateway, GatewaySet
from proxy.gateways.route_table import RouteBook

BY_WEIGHT = "W"
ALWAYS = -1

Uniform = Callable[[], float]
Listed = list[tuple[str, int]]  # names with weights; that of a carrier begins with #


class Rule(NamedTuple):
    """A row of dr_rules as it stands in the book."""

    id: int
    priority: int
    time: int  # number of its recurrence, or ALWAYS
    order: str  # W: by weight; else as listed
    listed: Listed
    attrs: str = ""


class Carrier(NamedTuple):
    """A row of dr_carriers."""

    enabled: bool
    only_first: bool
    order: str
    listed: Listed
    attrs: str = ""


class Routes(GatewaySet):
    """The gateways for one call, in the order of trying; false when there are none."""

    def __init__(self, members: list[Gateway], prefix: str = "", rule: Rule | None = None) -> None:
        super().__init__(members, LISTED)
        self.prefix = prefix
        self.rule = rule
        self.attrs = rule.attrs if rule else ""

    def __bool__(self) -> bool:
        return bool(self.members)


class Router:
    """Finds routes in a book; `decode` makes the rules of what stands there."""

    def __init__(
        self,
        book: RouteBook,
        gateways: dict[str, Gateway],
        carriers: dict[str, Carrier],
        groups: dict[str, int],
        decode: Callable[[bytes], list[Rule]],
        is_enabled: Callable[[str], bool] | None = None,
    ) -> None:
        self.book = book
        self.gateways = gateways
        self.carriers = carriers
        self.groups = groups  # of users: name@domain, or the name alone
        self._decode = decode
        self._is_enabled = is_enabled or (lambda name: carriers[name].enabled)

    def group_of(self, user: str, domain: str) -> int:
        """The group of a caller, 0 for one who is in none."""
        found = self.groups.get(f"{user}@{domain.removesuffix('.')}")
        return self.groups.get(user, 0) if found is None else found

    def rule_for(self, number: str, group: int) -> tuple[str, Rule] | None:
        """The rule that decides where a number goes, and its prefix."""
        digits = number.encode()
        for prefix, value in self.book.matches(group, digits):
            if not prefix and digits.startswith(b"+"):
                break  # no rule is written with a +
            for rule in self._decode(value):  # by falling priority
                if rule.time == ALWAYS or self.book.holds(rule.time):
                    return prefix.decode(), rule
        return self.rule_for(number.lstrip("+"), group) if digits.startswith(b"+") else None

    def routes(self, number: str, group: int, uniform: Uniform) -> Routes:
        """The gateways for a number, without those that no table knows."""
        found = self.rule_for(number, group)
        if found is None:
            return Routes([])
        prefix, rule = found
        members: list[Gateway] = []
        for name in ordered(rule.listed, rule.order, uniform):
            for each in self._behind(name, uniform):
                if each not in members:
                    members.append(each)
        return Routes(members, prefix, rule)

    def _behind(self, name: str, uniform: Uniform) -> Iterator[Gateway]:
        if not name.startswith("#"):
            if name in self.gateways:
                yield self.gateways[name]
            return
        carrier = self.carriers.get(name[1:])
        if carrier is None or not self._is_enabled(name[1:]):
            return
        names = ordered(carrier.listed, carrier.order, uniform)
        for each in names[:1] if carrier.only_first else names:
            if each in self.gateways:
                yield self.gateways[each]


def ordered(listed: Listed, order: str, uniform: Uniform) -> list[str]:
    """Names as they stand, or drawn by weight one after the other."""
    if order != BY_WEIGHT:
        return [name for name, _ in listed]
    left = list(listed)
    drawn: list[str] = []
    while left:
        mark = uniform() * sum(weight for _, weight in left)
        for place, (name, weight) in enumerate(left):
            mark -= weight
            if mark < 0 or place == len(left) - 1:
                drawn.append(name)
                del left[place]
                break
    return drawn
