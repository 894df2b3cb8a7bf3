"""The kinds of data that a cluster can replicate, with one declaration each.

A new replicated table needs three things: an entry here, a module in `workers/tables/` whose
`change_table_id` is that entry's `table_id`, and an adapter in
`workers/clusterer/table_adapters.py`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final, Protocol

from proxy.cluster.counts import COUNT_KIND_DIALOG_PROFILE, COUNT_KIND_RATE_LIMIT
from proxy.shm import table_ids
from proxy.storage.modes import SQL_ONLY
from workers.settings.limits import FloodSettings
from workers.settings.phones import LocationSettings
from workers.settings.push import PushSettings
from workers.settings.storage import DialogSettings, StorageSettings

CLUSTER_CONTENTS_LOCATION: Final = "location"
CLUSTER_CONTENTS_DIALOGS: Final = "dialogs"
CLUSTER_CONTENTS_DIALOG_PROFILES: Final = "profiles"
CLUSTER_CONTENTS_RATE_LIMITS: Final = "limits"
CLUSTER_CONTENTS_GATEWAY_STATES: Final = "destinations"
CLUSTER_CONTENTS_SUBSCRIPTIONS: Final = "subscriptions"
CLUSTER_CONTENTS_STORED_REQUESTS: Final = "waking"
CLUSTER_CONTENTS_SCRIPT_TABLES: Final = "tables"


class ReplicationConfig(Protocol):
    """The part of `Config` that decides which kinds of data a cluster replicates if `[cluster]
    contents` is omitted. It is an interface that `Config` satisfies.
    """

    @property
    def dialog(self) -> DialogSettings:
        """The `[dialog]` section, which enables dialog tracking."""

    @property
    def location(self) -> LocationSettings:
        """The `[location]` section. If it names a sharing tag for failover, the requests that wait
        for a phone to register after a push notification are replicated by default.
        """

    @property
    def push(self) -> PushSettings:
        """The `[push]` section, which configures push notifications for mobile apps."""

    @property
    def tables(self) -> Mapping[str, object]:
        """The policy's key-value tables, `[tables.NAME]`."""

    @property
    def flood(self) -> FloodSettings:
        """The `[flood]` section, which enables source bans."""

    @property
    def resets_lost_connections(self) -> bool:
        """True if the node has the table of TCP handshakes."""

    @property
    def storage(self) -> StorageSettings:
        """The `[storage]` section. Its `mode` determines whether registrations are kept in memory
        or only in the database.
        """


def _has_location_in_memory(config: ReplicationConfig) -> bool:
    return config.storage.mode != SQL_ONLY


def _tracks_dialogs(config: ReplicationConfig) -> bool:
    return config.dialog.enabled


def _has_stored_requests(config: ReplicationConfig) -> bool:
    return len(config.push.supported_providers) > 0 or len(config.location.sharing_tag) > 0


def _has_key_value_tables(config: ReplicationConfig) -> bool:
    return len(config.tables) > 0 or config.flood.can_ban or config.resets_lost_connections


def _always_replicated(_: ReplicationConfig) -> bool:
    return True


@dataclass(frozen=True, slots=True)
class ReplicatedDataKind:
    """One kind of data that a cluster can replicate. It is either the records of a shared-memory
    table, such as registrations, or a set of counters, such as those of rate limits.
    """

    name: str  # as in [cluster] contents
    opensips_capability_name: str  # its name in the OpenSIPS clusterer_list_cap output
    # whether it is replicated if `contents` is omitted
    is_replicated_by_default: Callable[[ReplicationConfig], bool]
    table_id: int = 0  # table id in the change ring and in frames; never reused
    counter_type_on_wire: int = 0  # counter type in frames
    # If a peer lacks this table, the nodes still replicate the others.
    is_optional: bool = False


REPLICATED_DATA_KINDS: Final = (
    ReplicatedDataKind(
        CLUSTER_CONTENTS_LOCATION, "usrloc-contact-repl", _has_location_in_memory, table_id=table_ids.LOCATION_TABLE_ID
    ),
    ReplicatedDataKind(
        CLUSTER_CONTENTS_DIALOGS, "dialog-dlg-repl", _tracks_dialogs, table_id=table_ids.DIALOGS_TABLE_ID
    ),
    ReplicatedDataKind(
        CLUSTER_CONTENTS_GATEWAY_STATES,
        "destination-status-repl",
        _always_replicated,
        table_id=table_ids.GATEWAY_STATES_TABLE_ID,
    ),
    ReplicatedDataKind(
        *(CLUSTER_CONTENTS_SUBSCRIPTIONS, "presence", _tracks_dialogs),
        table_id=table_ids.SUBSCRIPTIONS_TABLE_ID,
        is_optional=True,
    ),
    ReplicatedDataKind(
        CLUSTER_CONTENTS_STORED_REQUESTS,
        "push-call-repl",
        _has_stored_requests,
        table_id=table_ids.STORED_REQUESTS_TABLE_ID,
        is_optional=True,
    ),
    ReplicatedDataKind(
        CLUSTER_CONTENTS_SCRIPT_TABLES,
        "htable-repl",
        _has_key_value_tables,
        table_id=table_ids.SCRIPT_TABLES_TABLE_ID,
        is_optional=True,
    ),
    ReplicatedDataKind(
        CLUSTER_CONTENTS_DIALOG_PROFILES,
        "dialog-prof-repl",
        _tracks_dialogs,
        counter_type_on_wire=COUNT_KIND_DIALOG_PROFILE,
    ),
    ReplicatedDataKind(
        CLUSTER_CONTENTS_RATE_LIMITS,
        "ratelimit-pipe-repl",
        _always_replicated,
        counter_type_on_wire=COUNT_KIND_RATE_LIMIT,
    ),
)
OPTIONAL_TABLE_IDS: Final = frozenset(each.table_id for each in REPLICATED_DATA_KINDS if each.is_optional)
OPENSIPS_CAPABILITY_BY_TABLE_ID: Final = {
    each.table_id: each.opensips_capability_name for each in REPLICATED_DATA_KINDS if each.table_id
}
OPENSIPS_CAPABILITY_BY_COUNTER_TYPE: Final = {
    each.counter_type_on_wire: each.opensips_capability_name
    for each in REPLICATED_DATA_KINDS
    if each.counter_type_on_wire
}
