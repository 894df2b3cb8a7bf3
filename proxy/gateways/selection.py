"""Gateway selection and failover order within a gateway set.

Health is checked again at each step, so a gateway that has gone down since the first choice is
skipped.

The first choice is fast even with a hundred gateways: one gateway of the top priority is picked
first, and its health is checked afterwards. The whole set is scanned only if that
gateway is unavailable.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import cython

from proxy.gateways.gateway import Gateway, GatewaySet
from proxy.shm.gateway_table import GatewayTable
from proxy.shm.hash_functions import fnv1a, mix64

if not cython.compiled:
    from math import log

ORDER_BY_WEIGHT = 0  # random, in proportion to weight
ORDER_BY_FREE_CAPACITY = 1  # largest fraction of free capacity
ORDER_AS_LISTED = 2  # configuration order
SELECTION_ORDERS_BY_NAME = {"weight": ORDER_BY_WEIGHT, "free": ORDER_BY_FREE_CAPACITY, "listed": ORDER_AS_LISTED}
ORDER_BY_KEY_HASH = 3  # the same key always selects the same gateway

# C constants for compiled code
_ORDER_BY_WEIGHT, _ORDER_AS_LISTED, _ORDER_BY_KEY_HASH = (ORDER_BY_WEIGHT, ORDER_AS_LISTED, ORDER_BY_KEY_HASH)
_RECIPROCAL_OF_2_POW_53 = 1.0 / (1 << 53)
_NO_PRIORITY = 1 << 30  # a value above every real priority
_MAX_GATEWAYS_COMPARED = 4  # up to this many gateways, all are compared by free capacity

RandomFloatFunction = Callable[[], float]
GatewayCallCountFunction = Callable[[Gateway], int]


class RankedGateways(GatewaySet):
    """Some gateways of the set `source`, for one call. Their ranks take the place of their priorities."""

    def __init__(self, source: GatewaySet, ranks: dict[Gateway, Any]) -> None:
        self.source = source
        self.ranks = ranks
        self.members = sorted(ranks, key=ranks.__getitem__)
        self.selection_strategy = source.selection_strategy
        self.balances_across_priorities = False
        self._list_lowest_rank()

    def _list_lowest_rank(self) -> None:
        self.top_priority_gateways, self.cumulative_weights = [], []
        total = 0
        for gateway in self.members:
            if self.ranks[gateway] != self.ranks[self.members[0]]:
                break
            total += gateway.weight
            self.top_priority_gateways.append(gateway)
            self.cumulative_weights.append(total)


@cython.cclass
class GatewaySelector:
    """Iterator over the gateways of a set for one request, in failover order.

    Requests with the same `key` go to the same gateway: each member is scored by a hash of the key
    and its name, and the highest score wins (rendezvous hashing). Every node chooses alike, and
    adding or removing a member moves only that member's keys.
    """

    def __init__(
        self,
        gateways_in_set: GatewaySet,
        gateway_state_table: GatewayTable,
        random_float_function: RandomFloatFunction,
        call_count_function: GatewayCallCountFunction | None,
        wall_ms: int,
        key: bytes | None = None,
    ) -> None:
        group: GatewaySet = cython.declare(GatewaySet, gateways_in_set)
        self.top_priority_gateways = group.top_priority_gateways or group.compute_top_priority_gateways()
        self.cumulative_weights = group.cumulative_weights
        self.gateways_in_set = group.members
        self.ranks = cython.cast(RankedGateways, group).ranks if isinstance(group, RankedGateways) else None
        self.selection_order = group.selection_strategy if key is None else _ORDER_BY_KEY_HASH
        self.first_try_ignores_priority = group.balances_across_priorities
        self.gateway_state_table = gateway_state_table
        self.random_float_function = random_float_function
        self.call_count_function = call_count_function
        self.affinity_key_hash = 0 if key is None else mix64(fnv1a(key, 0))
        self.tried_gateways: list[Gateway] = []
        # if all seem down, try them anyway: the health checks are more likely wrong
        self.ignores_health = not self._has_available_gateway(wall_ms)

    def _has_available_gateway(self, wall_ms: int) -> bool:
        """Return True if any gateway is enabled and available."""
        for gateway in self.gateways_in_set:
            if not self.gateway_state_table.is_disabled(
                gateway.state_table_row
            ) and self.gateway_state_table.is_gateway_available(gateway.state_table_row, wall_ms):
                return True
        return False

    def next_gateway(self, wall_ms: int) -> Gateway | None:
        """Return the next gateway to try, or None when all have been tried or are unavailable."""
        if not self.tried_gateways and self.top_priority_gateways:
            first_choice = self._pick_top_priority_gateway()
            if not self.gateway_state_table.is_disabled(first_choice.state_table_row) and (
                self.ignores_health
                or self.gateway_state_table.is_gateway_available(first_choice.state_table_row, wall_ms)
            ):
                self.tried_gateways.append(first_choice)
                return first_choice
        best: list[Gateway] = []
        priority = _NO_PRIORITY
        for gateway in self.gateways_in_set:
            level = 0 if self.first_try_ignores_priority and not self.tried_gateways else gateway.priority
            if best and self.ranks is not None and self.ranks[gateway] != self.ranks[best[0]]:
                break  # the members are sorted by rank
            if level > priority or gateway in self.tried_gateways:
                continue
            if self.gateway_state_table.is_disabled(gateway.state_table_row):
                continue
            if not self.ignores_health and not self.gateway_state_table.is_gateway_available(
                gateway.state_table_row, wall_ms
            ):
                continue
            if level < priority:
                priority = level
                best = []
            best.append(gateway)
        if not best:
            return None
        selected = best[0]
        if len(best) > 1 and self.selection_order != _ORDER_AS_LISTED:
            selected = (
                self._pick_by_weight(best)
                if self.selection_order == _ORDER_BY_WEIGHT
                else self._pick_by_hash_or_capacity(best)
            )
        self.tried_gateways.append(selected)
        return selected

    def _pick_top_priority_gateway(self) -> Gateway:
        """Return the gateway to try first, without checking whether it is up or enabled."""
        gateways = self.top_priority_gateways
        last_index = len(gateways) - 1
        if last_index == 0 or self.selection_order == _ORDER_AS_LISTED:
            return gateways[0]
        if self.selection_order != _ORDER_BY_WEIGHT:
            return self._pick_by_hash_or_capacity(gateways)
        threshold = self.random_float_function() * self.cumulative_weights[last_index]
        low, high = 0, last_index
        while low < high:
            middle = (low + high) // 2
            if self.cumulative_weights[middle] > threshold:
                high = middle
            else:
                low = middle + 1
        return gateways[low]

    def _pick_by_weight(self, candidates: list[Gateway]) -> Gateway:
        """Return a random gateway from `candidates`, in proportion to its weight."""
        total = 0
        for gateway in candidates:
            total += gateway.weight
        remaining = self.random_float_function() * total
        for gateway in candidates:
            remaining -= gateway.weight
            if remaining < 0:
                return gateway
        return candidates[len(candidates) - 1]

    def _pick_by_hash_or_capacity(self, candidates: list[Gateway]) -> Gateway:
        """Choose one gateway from `candidates`, by hashing the request's key or else by free capacity.

        Ties in capacity are broken at random. In a large set only two random gateways are compared,
        which is faster and still balances a hundred gateways about evenly.
        """
        if self.selection_order == _ORDER_BY_KEY_HASH:
            return self._pick_by_key(candidates)
        if len(candidates) > _MAX_GATEWAYS_COMPARED:
            candidates = self.pick_two_random_gateways(candidates)
        best = candidates[0]
        best_score = -1.0e300
        tie_count = 0
        for gateway in candidates:
            score = self._free_capacity_score(gateway)
            if score > best_score:
                best_score = score
                best = gateway
                tie_count = 1
            elif score == best_score:
                tie_count += 1
                if self.random_float_function() * tie_count < 1:
                    best = gateway
        return best

    def _pick_by_key(self, candidates: list[Gateway]) -> Gateway:
        """Return the gateway with the highest rendezvous hash score for the request's key."""
        best = candidates[0]
        best_score = mix64(self.affinity_key_hash ^ best.name_hash)
        for gateway in candidates:
            score = mix64(self.affinity_key_hash ^ gateway.name_hash)
            if gateway.weight == best.weight:
                if score <= best_score:
                    continue
            elif _rendezvous_score(score, gateway.weight) <= _rendezvous_score(best_score, best.weight):
                continue
            best, best_score = gateway, score
        return best

    def pick_two_random_gateways(self, candidates: list[Gateway]) -> list[Gateway]:
        """Return two different gateways chosen at random."""
        size = len(candidates)
        index = int(self.random_float_function() * size)
        second_index = int(self.random_float_function() * (size - 1))
        return [candidates[index], candidates[second_index + (second_index >= index)]]

    def _free_capacity_score(self, gateway: Gateway) -> float:
        """Return a gateway's score for load balancing; the highest score is selected.

        The score is the unused fraction of the gateway's concurrent call limit. For a gateway
        without a limit it is `-calls / weight`, so that fewer calls score higher.
        """
        calls = 0 if self.call_count_function is None else self.call_count_function(gateway)
        if gateway.max_concurrent_calls > 0:
            return 1.0 - float(calls) / gateway.max_concurrent_calls
        return -float(calls) / max(gateway.weight, 1)


def _rendezvous_score(hash_value: int, weight: int) -> float:
    """Return a gateway's score for weighted rendezvous hashing; the highest score is selected. A
    gateway with twice the weight has the highest score twice as often.
    """
    if weight < 1:
        return -1.0
    return -weight / log(((hash_value >> 11) + 0.5) * _RECIPROCAL_OF_2_POW_53)
