"""Records which gateway sets a policy relays to, and finds out why a member gets no INVITE."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import NamedTuple

from proxy.core.context import WorkerContext
from proxy.features.gateways.channels import active_call_count
from proxy.features.gateways.gateway_sets import Gateways
from proxy.gateways.gateway import Gateway, GatewaySet
from proxy.gateways.routes import Routes
from proxy.gateways.selection import ORDER_BY_FREE_CAPACITY, ORDER_BY_WEIGHT, GatewaySelector, RankedGateways
from proxy.shm.gateway_table import OVER_CALL_LIMIT_COUNTER
from sipherd.explain.snapshot import GatewayState


class Selection(NamedTuple):
    """One `relay_to` of a policy."""

    members: GatewaySet
    selector: GatewaySelector
    resource: str

    def find_balanced(self, name: str) -> list[str]:
        """Return the sorted names of the gateways among which chance or load has chosen this one, or none."""
        if self.selector.selection_order not in (ORDER_BY_WEIGHT, ORDER_BY_FREE_CAPACITY):
            return []
        table, members = self.selector.gateway_state_table, self.members.members
        is_flat = self.members.balances_across_priorities
        ranks = self.members.ranks if isinstance(self.members, RankedGateways) else {x: x.priority for x in members}
        levels = {ranks[member] for member in members if is_flat or member.name == name}
        peers = [each for each in members if ranks[each] in levels and not table.is_disabled(each.state_table_row)]
        return sorted(each.name for each in peers) if len(peers) > 1 else []


class RecordingGateways(Gateways):
    """A worker's gateways that list each selection. Their random choices always come out the same."""

    def __init__(self, original: Gateways) -> None:
        super().__init__(original.sets, original.state_table, lambda: 0.0, original.dynamic_router)
        self.timeouts_by_set_name = original.timeouts_by_set_name
        self.index_by_source_address = original.index_by_source_address
        self.roles = original.roles
        self.rate_tables = original.rate_tables
        self.selections: list[Selection] = []
        self._set_names = {id(members): name for name, members in self.sets.items()}

    def create_gateway_selector(
        self, gateway_set: GatewaySet, worker: WorkerContext, hash_key: str | bytes | None, load_balancer_resource: str
    ) -> GatewaySelector:
        """Return the selector for a set, and append it to `selections`."""
        selector = Gateways.create_gateway_selector(self, gateway_set, worker, hash_key, load_balancer_resource)
        self.selections.append(Selection(gateway_set, selector, load_balancer_resource))
        return selector

    def describe_origin(self, members: GatewaySet) -> str:
        """Return the set or the routing rule that has supplied these gateways; empty if it is unknown."""
        if isinstance(members, Routes) and members.rule is not None:
            return f"rule {members.rule.id} for prefix {members.prefix!r}"
        members = members.source if isinstance(members, RankedGateways) else members
        name = members.set_name if isinstance(members, Routes) else self._set_names.get(id(members))
        return f"set {name}" if name else ""

    def find_skipped(
        self, worker: WorkerContext, invited: Collection[str], started: Collection[bytes]
    ) -> Iterator[tuple[str, str]]:
        """Yield the name of each selected gateway or carrier that is not `invited`, and the reason.

        `started` names the gateways for which a branch was created.
        """
        for selection in self.selections:
            members = selection.members
            for gateway in members.members:
                if gateway.name in invited:
                    continue
                if gateway.name_bytes in started:
                    yield gateway.name, "not sent: no usable address, or the call was rejected first"
                else:
                    yield gateway.name, self._find_skip_reason(worker, selection, gateway)
            for gateway in members.source.members if isinstance(members, RankedGateways) else ():
                if gateway not in members.members:
                    yield gateway.name, "its rate deck lacks or blocks the number"
            for name, _ in members.rule.destinations if isinstance(members, Routes) and members.rule else ():
                if (row := self.state_table.find_row(name.encode())) < 0:
                    yield name, "not defined"
                elif self.state_table.is_disabled(row):
                    yield name, "disabled"

    def _find_skip_reason(self, worker: WorkerContext, selection: Selection, gateway: Gateway) -> str:
        table, row = self.state_table, gateway.state_table_row
        state = GatewayState.read(table, row)
        if table.is_disabled(row):
            return "disabled"
        if not selection.selector.ignores_health and not table.is_gateway_available(row, worker.wall_ms):
            if state.is_down:
                return f"down ({state.down_reason.decode(errors='replace')})"
            return f"paused by its Retry-After for {-((worker.wall_ms - state.paused_until_ms) // 1_000)} s more"
        if table.read_counter(row, OVER_CALL_LIMIT_COUNTER):
            return f"at its call limit ({active_call_count(worker, gateway, selection.resource)} in progress)"
        return "the policy ends the failover before it"
