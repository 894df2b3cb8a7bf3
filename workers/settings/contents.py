"""The kinds of data that a cluster can replicate, with one declaration each.

A new replicated table needs an entry here, a file in `workers/tables/` with its number as `notes`,
and an adapter in `workers/clusterer/replicated.py`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final, Protocol

from proxy.cluster.counts import PIPE, PROFILE
from proxy.shm import table_ids
from proxy.storage.modes import SQL_ONLY
from workers.settings.limits import FloodSettings
from workers.settings.phones import LocationSettings
from workers.settings.push import PushSettings
from workers.settings.storage import DialogSettings, StorageSettings

LOCATION: Final = "location"
DIALOGS: Final = "dialogs"
PROFILES: Final = "profiles"
LIMITS: Final = "limits"
DESTINATIONS: Final = "destinations"
SUBSCRIPTIONS: Final = "subscriptions"
WAKING: Final = "waking"
TABLES: Final = "tables"


class Switches(Protocol):
    """The configuration sections that determine what is replicated by default."""

    @property
    def dialog(self) -> DialogSettings:
        """The `[dialog]` section, which enables dialog tracking."""

    @property
    def location(self) -> LocationSettings:
        """The `[location]` section, which names the sharing tag for failover."""

    @property
    def push(self) -> PushSettings:
        """The `[push]` section, which makes calls wait for push notifications."""

    @property
    def tables(self) -> Mapping[str, object]:
        """The policy's key-value tables, `[tables.NAME]`."""

    @property
    def flood(self) -> FloodSettings:
        """The `[flood]` section, which enables source bans."""

    @property
    def storage(self) -> StorageSettings:
        """The `[storage]` section, whose mode says whether registrations are in memory."""


def _has_phones(config: Switches) -> bool:
    return config.storage.mode != SQL_ONLY


def _has_calls(config: Switches) -> bool:
    return config.dialog.enabled


def _has_waiting_calls(config: Switches) -> bool:
    return len(config.push.reached) > 0 or len(config.location.sharing_tag) > 0


def _has_tables(config: Switches) -> bool:
    return len(config.tables) > 0 or config.flood.bans


def _always(_: Switches) -> bool:
    return True


@dataclass(frozen=True, slots=True)
class Content:
    """One kind of data that a cluster can replicate: a table's records, or counters."""

    name: str  # as in [cluster] contents; for a table, also its field in `Tables`
    capability: str  # its name in the OpenSIPS clusterer_list_cap output
    exists: Callable[[Switches], bool]  # whether it is replicated if `contents` is omitted
    table: int = 0  # table id in the change ring and in frames; never reused
    counts: int = 0  # counter type in frames
    is_later: bool = False  # added after 0.1.0, so it must be hidden from 0.1.0 nodes


CONTENTS: Final = (
    Content(LOCATION, "usrloc-contact-repl", _has_phones, table=table_ids.LOCATION),
    Content(DIALOGS, "dialog-dlg-repl", _has_calls, table=table_ids.DIALOGS),
    Content(DESTINATIONS, "destination-status-repl", _always, table=table_ids.DESTINATIONS),
    Content(
        *(SUBSCRIPTIONS, "presence", _has_calls),
        table=table_ids.SUBSCRIPTIONS,
        is_later=True,
    ),
    Content(WAKING, "push-call-repl", _has_waiting_calls, table=table_ids.WAKING, is_later=True),
    Content(TABLES, "htable-repl", _has_tables, table=table_ids.SCRIPTS, is_later=True),
    Content(PROFILES, "dialog-prof-repl", _has_calls, counts=PROFILE),
    Content(LIMITS, "ratelimit-pipe-repl", _always, counts=PIPE),
)
LATER: Final = frozenset(each.table for each in CONTENTS if each.is_later)
CAPABILITIES: Final = {each.table: each.capability for each in CONTENTS if each.table}
COUNTS: Final = {each.counts: each.capability for each in CONTENTS if each.counts}
