"""Warnings about lasting conditions of a running server that the log would report only once."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

import orjson

from proxy.features.gateways.registration import (
    FAILED_REGISTRATION_STATES,
    STATE_AUTHENTICATING,
    STATE_REGISTER_TIMEOUT,
    STATE_REGISTERING,
    STATE_WRONG_CREDENTIALS,
)
from proxy.features.media.relay_audio import is_suspected_row
from proxy.limits.counters import CDR_COPY_GAPS, CDR_COPY_LAG_SECONDS, CDR_SPACE_PROBLEMS, INVALID_USER_SETTINGS
from proxy.shm.gateway_table import IS_DOWN_FIELD, REGISTRATION_STATE_FIELD
from workers.runtime.archiver_link import CDR_STATUS_ADVICE
from workers.runtime.gateways import GatewayDefinitionSource, unique_gateway_entries
from workers.runtime.health_problems import STATUS_KEY_FOR_HOMES
from workers.runtime.media_relays import build_media_relay_sets, iter_media_relays
from workers.runtime.reload_outcome import ReloadOutcome
from workers.runtime.spending import read_spending_alerts
from workers.runtime.user_directory import open_directory_records
from workers.settings.service import SERVICE_CARRIERS
from workers.system.clocks import wall_ms
from workers.tables.history_files import HOUR_MS, open_history
from workers.tables.streams import STREAMS_PROCESS_ROLE_NAME

if TYPE_CHECKING:
    from workers.runtime.child import ChildProcessContext

_STREAMS_UPGRADE_S: Final = 30.0  # an upgrade replaces the streams processes after the control process
_INVALID_SETTINGS_WARNING_S: Final = 3_600.0
_NEARLY_FULL_SHARE: Final = 0.9
_MAX_CDR_COPY_LAG_S: Final = 30
_REMEDY_BY_REGISTRATION_STATE: Final = {
    STATE_REGISTER_TIMEOUT: "it does not respond; check uri and the firewall",
    STATE_WRONG_CREDENTIALS: "it rejects username or password",
}


def rejected_reload_warnings(context: ChildProcessContext) -> Iterator[str]:
    """Yield a warning if the last reload was rejected, which the sender of a SIGHUP does not see."""
    outcome = ReloadOutcome.read(context.tables.reload_outcome)
    # the outcome is outdated after an upgrade, and while a successful reload is being committed
    if outcome.refused and outcome.edition == context.config_reload_state.committed_revision_number:
        yield f"the last reload was rejected: {outcome.refused[0].removesuffix('.')}"


def short_history_warnings(context: ChildProcessContext, now: float) -> Iterator[str]:
    """Yield a warning if the history is too small for `[control] history_hours`. `now` is a Unix time."""
    history, hours = open_history(context.config), context.config.control.history_hours
    if history.is_full and now * 1_000 - history.oldest_event_ms() < hours * HOUR_MS:
        yield (
            f"the history is full, and holds less than [control] history_hours ({hours}): raise history_bytes, or "
            "make room in runtime_dir, of which it takes at most a quarter"
        )


class TrunkRegistrationWatch:
    """Finds the gateways that cannot deliver calls. A failure counts until a retry has its result."""

    def __init__(self, context: ChildProcessContext, definitions: GatewayDefinitionSource) -> None:
        self._context = context
        self._definitions = definitions
        self._failure_by_gateway: dict[str, int] = {}

    def find_warnings(self) -> Iterator[str]:
        """Yield a warning for each gateway with which the registration has failed."""
        table, failures = self._context.tables.gateways, {}
        self._definitions.reload_if_changed(self._context.config.gateways)
        for entry in unique_gateway_entries(self._definitions.gateway_sets):
            row = table.find_row(entry.name.encode()) if entry.register else -1
            if row < 0 or table.is_disabled(row):
                continue
            state = table.read_u32(row, REGISTRATION_STATE_FIELD)
            if state in (STATE_REGISTERING, STATE_AUTHENTICATING):
                state = self._failure_by_gateway.get(entry.name, state)
            if state in FAILED_REGISTRATION_STATES:
                failures[entry.name] = state
        self._failure_by_gateway = failures
        for name, state in failures.items():
            remedy = _REMEDY_BY_REGISTRATION_STATE.get(state, 'see "registration at gateway failed" in the log')
            yield f"the registration with gateway {name} fails, so its incoming calls are lost: {remedy}"


class UserDirectoryWatch:
    """Notices that calls have met invalid user settings, or that the users do not fit into the directory."""

    def __init__(self, context: ChildProcessContext) -> None:
        self._context = context
        self._invalid_count = context.tables.process_table.counter_total(INVALID_USER_SETTINGS)
        self._warns_until = 0.0

    def find_warnings(self, now: float) -> Iterator[str]:
        """Yield the warnings at the Unix time `now`."""
        count = self._context.tables.process_table.counter_total(INVALID_USER_SETTINGS)
        if count > self._invalid_count:
            self._warns_until = now + _INVALID_SETTINGS_WARNING_S
        self._invalid_count = count
        if now < self._warns_until:
            yield "in the last hour, invalid user settings were replaced by defaults: run `sipherd user check`"
        records = open_directory_records(self._context)
        if records is not None and (state := records.read_state()) is not None and not state.is_complete:
            yield "the user directory is full, so calls to outside numbers need the database: raise [auth] cache"


def empty_set_warnings(context: ChildProcessContext, definitions: GatewayDefinitionSource) -> Iterator[str]:
    """Yield a warning for each gateway set that neither the file nor the API has given a member."""
    definitions.reload_if_changed(context.config.gateways)
    is_loaded = context.tables.gateways.db_load_attempts > 0
    for name, each in definitions.gateway_sets.items() if is_loaded and context.config.control.http else ():
        if not (each.members or each.database_table or context.config.gateways[name].members):
            is_needed = name == SERVICE_CARRIERS and context.config.service.country
            effect = ", so no outside call and no emergency call is possible" if is_needed else ""
            yield f"[gateways.{name}] has no gateways{effect}: add one in the console, by the API or in the file"


def media_relay_warnings(context: ChildProcessContext, definitions: GatewayDefinitionSource) -> Iterator[str]:
    """Yield a warning for each media relay that is down or receives no audio, unless the operator has disabled it."""
    table = context.tables.gateways
    definitions.reload_if_changed(context.config.gateways)
    for relay in iter_media_relays(build_media_relay_sets(context.config.media, definitions.data_from_database)):
        row = table.find_row(relay.name.encode())
        if row < 0 or table.is_disabled(row):
            continue
        if table.read_u32(row, IS_DOWN_FIELD):
            yield f"media relay {relay.uri} is down: check that rtpengine runs, its listen-ng address and the firewall"
        elif is_suspected_row(table, row, wall_ms()):
            yield f"media relay {relay.uri} receives no audio: check its interface and the firewall for its RTP ports"


def full_table_warnings(context: ChildProcessContext) -> Iterator[str]:
    """Yield a warning for each of the policy's tables that will soon reject writes. A cache is meant to be full."""
    for name, settings in context.config.tables.items():
        table = context.tables.script_tables[name]
        if not settings.cache and table.live_record_count >= _NEARLY_FULL_SHARE * table.usable_capacity:
            remedy = "raise its capacity and restart, or let its records expire"
            yield f"[tables.{name}] is at least 90 % full, and writes fail once it is full: {remedy}"


def outdated_streams_warnings(context: ChildProcessContext, now: float) -> Iterator[str]:
    """Yield a warning if an upgrade could not replace the streams processes."""
    table = context.tables.process_table
    versions = {row.program_version for row in table.occupied_rows() if row.role.startswith(STREAMS_PROCESS_ROLE_NAME)}
    own = table.read_row(context.process_table_row)
    if versions and own.program_version not in versions and now - own.started_at > _STREAMS_UPGRADE_S:
        yield 'the streams process still runs the previous version: see "streams process not upgraded" in the log'


def cdr_copy_warnings(context: ChildProcessContext) -> Iterator[str]:
    """Yield a warning for each of these: CDRs have no copy on a peer, the copies have a gap, or space runs out."""
    if context.tables.process_table.counter_total(CDR_COPY_LAG_SECONDS) > _MAX_CDR_COPY_LAG_S:
        if context.config.cluster.is_clustering_enabled:
            yield f"CDRs are on this node only, because no peer has confirmed their copies: {CDR_STATUS_ADVICE}"
        else:
            yield f"the CDR copies are behind the CDR file: {CDR_STATUS_ADVICE}"
    if context.tables.process_table.counter_total(CDR_SPACE_PROBLEMS):
        yield f"the space for CDRs is running out: {CDR_STATUS_ADVICE}"
    if context.tables.process_table.counter_total(CDR_COPY_GAPS):
        yield f"the CDR copies have a gap: {CDR_STATUS_ADVICE}"


def spending_warnings(context: ChildProcessContext) -> Iterator[str]:
    """Yield a warning for each account that has a spending alert."""
    for alert in read_spending_alerts(context):
        remedy = "if the customer has not made these calls, suspend it, change its password and check its forwards"
        reset = f"sipherd ctl spending_reset {shlex.quote(alert.account)}"
        yield f"{alert.describe()}: {remedy}; `{reset}` ends this warning and renews the cap"


def failover_warnings(context: ChildProcessContext) -> list[str]:
    """Return a warning for each lasting obstacle to a failover, and for each wrong entry in `[cluster] homes`."""
    page = context.tables.cluster_status
    status = orjson.loads(page.read() or b"{}") if page is not None else {}
    obstacles = [f"not ready for a failover: {problem}" for problem in status.get("failover", {}).get("lasting", ())]
    return [*obstacles, *status.get(STATUS_KEY_FOR_HOMES, {}).get("warnings", ())]
