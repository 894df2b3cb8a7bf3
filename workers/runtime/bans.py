"""Flood guard bans: sources that exceed a rate limit or that the policy bans."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable
from typing import Final

from proxy.limits import counters as counter_ids
from proxy.limits.source_keys import Network, TrustedNetworks, format_source_key, parse_source_key
from proxy.script_tables.table import KeyValueTableContext, ScriptTable
from proxy.shm.flood_guard import FloodGuard
from proxy.shm.flood_sources import FloodSourceTable
from proxy.shm.history import EventKind, HistoryEvent
from proxy.shm.process_table import Counters
from proxy.sip.uri import parse_uri
from proxy.versions.hlc import HybridClock
from workers.runtime.child import ChildProcessContext
from workers.runtime.gateways import GatewayDefinitionSource, list_added_gateways
from workers.runtime.logs import Log
from workers.settings.ban_exemptions import list_ban_exemptions, parse_networks
from workers.system.clocks import monotonic_ms, wall_ms
from workers.tables.script_tables import BANS_TABLE_NAME

_MAX_BAN_DURATION_S: Final = 315_360_000  # ten years
_WRONG_PASSWORD_WINDOW_S: Final = 60  # window for counting wrong passwords
# key prefix of the per-address count of wrong passwords
_WRONG_PASSWORD_COUNT_KEY_PREFIX: Final = "wrong"


class SourceBanManager:
    """Bans source IP addresses that exceed a limit or that the routing policy asks to ban.

    A ban for exceeding the request rate applies only on this node. All other bans apply to the
    whole cluster. They are stored in the replicated table `shared`, which also counts the wrong
    passwords per address.
    """

    def __init__(
        self,
        sources: FloodSourceTable,
        trusted: Container[int],
        seconds: int,
        counters: Counters,
        log: Log,
        shared: ScriptTable | None = None,
        wrong_passwords: int = 0,
    ) -> None:
        self._flood_source_table = sources
        self._trusted_networks = trusted
        self._ban_duration_s = seconds
        self._counters = counters
        self._logger = log
        self._cluster_ban_table = shared
        self._max_wrong_passwords = wrong_passwords

    def on_rate_exceeded(self, source: int, now_ms: int) -> None:
        """Ban a source that exceeded the request rate limit, unless it is trusted."""
        if source in self._trusted_networks:
            return
        elapsed_s = max(now_ms % self._flood_source_table.sampling_interval_ms, 1) / 1_000
        rate = round((self._flood_source_table.max_datagrams_per_interval + 1) / elapsed_s)
        self._ban(source, self._ban_duration_s, now_ms, rate=rate)

    def ban(self, address: str, seconds: float, reason: str = "policy") -> bool:
        """Ban an address on all nodes. Return False if it is trusted or the ban was not added."""
        source = parse_source_key(address)
        if not 0 < seconds <= _MAX_BAN_DURATION_S:
            raise ValueError(f"ban duration must be positive and at most {_MAX_BAN_DURATION_S} seconds, not {seconds}")
        if source in self._trusted_networks:
            return False
        now_ms, shared, name = monotonic_ms(), self._cluster_ban_table, format_source_key(source)
        if shared is not None:
            is_known = shared.get(name) is not None
            shared.set(name, reason, seconds)
            if is_known:  # already banned, e.g. from a blocklist that is reread periodically
                return self._flood_source_table.insert_and_ban(source, now_ms + int(1_000 * seconds), now_ms)
        return self._ban(source, seconds, now_ms, reason=reason)

    def unban(self, source: int) -> bool:
        """Remove the ban on a source. Return False if the source was not banned."""
        is_shared = self._cluster_ban_table is not None and self._cluster_ban_table.remove(format_source_key(source))
        return self._flood_source_table.lift_ban(source, monotonic_ms()) or is_shared

    def count_wrong_password(self, address: str) -> None:
        """Count a failed authentication from an IP address, and ban it if there are too many.

        The failures are counted per minute. Both the count and the ban apply to the whole cluster.
        """
        if not self._max_wrong_passwords or self._cluster_ban_table is None:
            return
        source = parse_source_key(address)
        if source in self._trusted_networks:
            return
        name = f"{_WRONG_PASSWORD_COUNT_KEY_PREFIX} {format_source_key(source)}"
        if self._cluster_ban_table.increment(name) >= self._max_wrong_passwords:
            self._cluster_ban_table.remove(name)
            self.ban(address, self._ban_duration_s, "wrong passwords")

    def _ban(self, source: int, seconds: float, now_ms: int, **reason: object) -> bool:
        name = format_source_key(source).encode()
        banned_ms = int(seconds * 1_000)
        # Record the event first: if this process is killed here, the next one repeats the ban.
        self._logger.add_to_event_history(
            HistoryEvent(EventKind.BANNED, wall_ms(), name, source=name, duration_ms=banned_ms)
        )
        if not self._flood_source_table.insert_and_ban(source, now_ms + banned_ms, now_ms):
            return False
        self._counters.add(counter_ids.FLOOD_BANS, 1)
        self._logger.warning("source banned", source=name, **reason, seconds=seconds)
        return True


class _BanExemptions:
    """The sources that are never banned: some fixed networks, and the gateways that the API has put into a set."""

    def __init__(self, process_context: ChildProcessContext, networks: list[Network]) -> None:
        self._context = process_context
        self._fixed_networks = networks
        self._trusted = TrustedNetworks(networks)
        self._gateway_list_version = 0

    def __contains__(self, source: object) -> bool:
        config, table = self._context.config, self._context.tables.gateways
        if (version := table.db_gateway_list_version) != self._gateway_list_version:
            definitions = GatewayDefinitionSource(config.node.runtime_dir, table)
            definitions.reload_if_changed(config.gateways)
            if data := definitions.data_from_database:  # else the snapshot is just being replaced
                added = [each for name in config.gateways for each in list_added_gateways(config.gateways, data, name)]
                texts = [x for each in added for x in (parse_uri(each.uri.encode()).host.decode(), *each.sources)]
                self._trusted = TrustedNetworks([*self._fixed_networks, *parse_networks(texts)])
                self._gateway_list_version = version
        return isinstance(source, int) and source in self._trusted


def create_ban_manager(
    process_context: ChildProcessContext, also_trusted: Iterable[Network] = ()
) -> SourceBanManager | None:
    """Create the object through which this process bans source addresses. Return None if flood protection is off."""
    settings, sources = process_context.config.flood, process_context.tables.flood_sources
    if sources is None:
        return None
    counters = process_context.tables.process_table.counters(process_context.process_table_row)
    table_context = KeyValueTableContext(process_context.config.node.id, HybridClock(), wall_ms, counters)
    return SourceBanManager(
        sources,
        _BanExemptions(process_context, [*list_ban_exemptions(process_context.config), *also_trusted]),
        settings.remove_latency,
        counters,
        process_context.log,
        ScriptTable(
            BANS_TABLE_NAME,
            process_context.tables.script_tables[BANS_TABLE_NAME],
            _WRONG_PASSWORD_WINDOW_S,
            table_context,
        ),
        settings.wrong_passwords,
    )


def create_flood_guard(
    process_context: ChildProcessContext, bans: SourceBanManager | None, is_emergency: Callable[[bytes], bool]
) -> FloodGuard | None:
    """Create the flood guard, or return None if `[flood]` does not enable it. `is_emergency` exempts a message."""
    sources = process_context.tables.flood_sources
    if sources is None or bans is None:
        return None
    counters = process_context.tables.process_table.counters(process_context.process_table_row)
    return FloodGuard(
        sources,
        counters,
        counter_ids.DATAGRAMS_FROM_BANNED_SOURCES,
        counter_ids.SOURCES_EVICTED_FROM_FLOOD_TABLE,
        bans.on_rate_exceeded,
        is_emergency,
    )
