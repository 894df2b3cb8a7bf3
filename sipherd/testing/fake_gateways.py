"""Gateways for a policy under test, defined as in `[gateways]`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from decimal import Decimal
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import orjson

from proxy.dialog.billing.rate import MICROS_PER_UNIT
from proxy.dialog.profiles import GATEWAY_CALLS_PROFILE
from proxy.errors import SipherdError
from proxy.features.gateways.addresses import GatewayAddresses
from proxy.features.gateways.failover import Gateways
from proxy.gateways import health
from proxy.gateways.deck import BLOCKED, Deck, DeckRow, Terms, pack_prefix
from proxy.gateways.rate_table import RateTable
from proxy.gateways.route_table import RouteTable
from proxy.gateways.routes import NO_TIME_RECURRENCE, DynamicRouter, DynamicRoutingRule
from proxy.limits.bounds import MAX_GATEWAYS
from proxy.shm.gateway_table import IS_DISABLED_FIELD, GatewayTable
from sipherd.testing.tables import without_descriptor
from workers.runtime.gateways import (
    GatewayDefinitionSource,
    build_gateways,
    decode_routing_rules,
    sync_gateway_disabled_flags,
    treat_advertised_hosts_as_local,
)
from workers.settings.gateways import GatewaySetSettings

if TYPE_CHECKING:
    from sipherd.testing.fake_worker import FakeWorker

_OTHER_NODE_ID: Final = 2  # ID of the fictitious node that carries a gateway's simulated calls
NEVER_EXPIRES: Final = 2**31 - 1


class FakeGateways:
    """The gateways of a policy under test, which can be marked down, full or disabled."""

    _fake_worker: FakeWorker  # set by `install`

    def __init__(
        self, sets: Mapping[str, Mapping[str, Any] | GatewaySetSettings], routes: Mapping[str, Sequence[str]]
    ) -> None:
        self._gateway_state_table = without_descriptor(GatewayTable.create(None, MAX_GATEWAYS))
        self._rate_tables: dict[str, RateTable] = {}
        self._sets = {name: GatewaySetSettings.model_validate(item) for name, item in sets.items()}
        self._routes = routes
        self._source = GatewayDefinitionSource(Path(), self._gateway_state_table)
        self._source.reload_if_changed(self._sets)
        build_gateways(self._source, self._gateway_state_table)  # allocates the rows
        sync_gateway_disabled_flags(self._source, self._gateway_state_table, None)

    def install(self, fake_worker: FakeWorker) -> None:
        """Give the gateways to a worker. Their states and rates outlive a worker, as shared memory does."""
        self._fake_worker = fake_worker
        worker = fake_worker.worker
        gateways = build_gateways(self._source, self._gateway_state_table, lambda: 0.0)
        gateways.configure_sets(self._sets)
        gateways.rate_tables = self._rate_tables
        worker.features[Gateways] = gateways
        treat_advertised_hosts_as_local(worker, self._source.gateway_sets)
        if self._routes:
            gateways.dynamic_router = _build_fake_router(gateways, self._routes)
        GatewayAddresses(worker).refresh_addresses()

    def set_gateway_state(self, name: str, up: bool | None, enabled: bool | None, calls: int | None) -> None:
        """Set a gateway's up state, enabled flag and call count; None leaves a value unchanged."""
        row = self._gateway_state_table.find_row(name.encode())
        if row < 0:
            raise SipherdError(f"unknown gateway {name}")
        if up is not None:
            health.set_gateway_health(self._gateway_state_table, row, not up, b"", self._fake_worker.worker.wall_ms)
        if enabled is not None:
            self._gateway_state_table.write_u32(row, IS_DISABLED_FIELD, not enabled)
        if calls is not None:
            self._set_call_count(name, calls)

    def set_rates(
        self, name: str, prices: Mapping[str, str | None], connection_fee: str, increments: tuple[int, int]
    ) -> None:
        """Give a gateway a rate deck; see `PolicyKit.set_rates`."""
        gateways = self._fake_worker.worker.features[Gateways]
        if gateways.gateway(name) is None:
            raise SipherdError(f"unknown gateway {name}")
        priced = Terms(connection_fee=_to_micros(connection_fee))
        priced = priced._replace(first_increment_s=increments[0], increment_s=increments[1])
        rows = [
            DeckRow(
                pack_prefix(prefix.removeprefix("+")), priced if price else Terms(status=BLOCKED), _to_micros(price)
            )
            for prefix, price in prices.items()
        ]
        self._rate_tables[name] = without_descriptor(RateTable.create(None, Deck.from_rows(sorted(rows))))

    def _set_call_count(self, name: str, calls: int) -> None:
        self._fake_worker.worker.features[Gateways].active_call_estimates.clear()
        tracker = self._fake_worker.worker.dialog_tracker
        if tracker is None:
            raise SipherdError("counting calls needs profiles=[...]")
        profile_table, wall = tracker.store.profiles.table, self._fake_worker.worker.wall
        profile_table.store_peer_dialog_count(
            GATEWAY_CALLS_PROFILE + b"\0" + name.encode(), _OTHER_NODE_ID, 1, calls, NEVER_EXPIRES, wall
        )


def _to_micros(amount: str | None) -> int:
    return int(Decimal(amount or 0) * MICROS_PER_UNIT)


def _build_fake_router(gateways: Gateways, routes: Mapping[str, Sequence[str]]) -> DynamicRouter:
    """Build the router that `request.routes()` uses in a policy test. `routes` maps each number
    prefix to gateway names in failover order.
    """
    rules = {}
    for index, (prefix, names) in enumerate(routes.items()):
        for name in names:
            if gateways.gateway(name) is None:
                raise SipherdError(f"routes refer to unknown gateway {name}")
        rule = DynamicRoutingRule(index, 0, NO_TIME_RECURRENCE, "N", [(name, 1) for name in names])
        rules[0, prefix.encode()] = orjson.dumps([tuple(rule)])
    gateway_by_name = {member.name: member for group in gateways.sets.values() for member in group.members}
    return DynamicRouter(
        without_descriptor(RouteTable.create_table_file(None, rules, 0, b"")),
        gateway_by_name,
        {},
        {},
        decode_routing_rules,
    )
