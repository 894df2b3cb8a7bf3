"""The shared files for dialog tracking: the persistent dialog table and the profile table.

The profile table is rebuilt from the dialogs at every start.
"""

from __future__ import annotations

import secrets
import time
from typing import Final

from proxy.dialog.deadlines import DialogIntervals
from proxy.dialog.decoded import DialogRecord, decode
from proxy.dialog.layout import AT_STATE
from proxy.dialog.profiles import Profiles
from proxy.dialog.record import did_of, gauge_units
from proxy.dialog.states import DialogState
from proxy.errors import CorruptRecord, TableFull
from proxy.limits.bounds import MAX_DIALOG_PROFILES, MAX_GATEWAYS
from proxy.shm import table_ids
from proxy.shm.dialog_table import DialogTable
from proxy.shm.in_parts import iter_batches
from proxy.shm.profile_table import ProfileTable
from workers.settings.cluster_rules import gateway_quota_cluster, profile_count_clusters
from workers.settings.storage import DialogSettings
from workers.tables.opening import OpenContext, SharedFile, inherit_as
from workers.tables.persistent import open_persistent

DIALOGS_FILE: Final = "dialogs.table"
PROFILES_FILE: Final = "profiles.table"
SCAN_BATCH: Final = 1_000


def dialog_intervals(settings: DialogSettings) -> DialogIntervals:
    """Return the dialog ping intervals and timeouts from the settings."""
    return DialogIntervals(
        options_ping=settings.options_ping_interval,
        reinvite_ping=settings.reinvite_ping_interval,
        race_condition=settings.race_condition_timeout,
        delete_delay=settings.delete_delay,
    )


def _open_dialogs(opening: OpenContext) -> DialogTable | None:
    """Open the persistent dialog table; return None if dialog tracking is disabled."""
    settings = opening.config.dialog
    if not settings.enabled:
        return None
    table = open_persistent(opening, DIALOGS_FILE, DialogTable, settings.capacity, _dialog_units)
    table.begin_id_epoch(int(time.time()))
    table.set_hash_size(opensips_hash_size(settings))
    return table


def opensips_hash_size(settings: DialogSettings) -> int:
    """Return `hash_size` rounded down to a power of two, as OpenSIPS does."""
    return 1 << settings.hash_size.bit_length() - 1


def _dialog_units(payload: bytes) -> int:
    """Return a stored dialog's contribution to the early and active dialog gauges."""
    return gauge_units(payload[AT_STATE])


def _open_profiles(opening: OpenContext) -> ProfileTable | None:
    """Create a profile table large enough for all dialogs, and add the existing ones."""
    config, table = opening.config, opening.opened["dialogs"]
    if table is None:
        return None
    settings = config.dialog
    capacity = max(settings.capacity, table.capacity)
    values = min(len(settings.profiles), MAX_DIALOG_PROFILES)  # the gateway profile has few values
    if profile_count_clusters(config):  # also leave space for values used only on peer nodes
        values *= 2
    both = min(1 + len(settings.profiles) + len(settings.profiles_no_value), MAX_DIALOG_PROFILES)
    divided = gateway_quota_cluster(config) > 0
    both += divided
    profiles = ProfileTable.create(
        opening.fresh_path(PROFILES_FILE),
        MAX_GATEWAYS * (1 + divided) + values * capacity * 3 // 2,
        both * capacity * 2,
        seed=secrets.randbits(63),
    )
    declared = Profiles(profiles, settings.profiles, settings.profiles_no_value)
    joined = _rebuild_profiles(profiles, declared, table)
    if joined:
        opening.log.info("dialog profiles rebuilt", members=joined)
    return profiles


def _rebuild_profiles(profiles: ProfileTable, declared: Profiles, table: DialogTable) -> int:
    """Add every live dialog to its profiles; return the number of memberships."""
    joined, now = 0, int(time.time())
    for records in iter_batches(table.scan, SCAN_BATCH):
        for key, payload in records:
            try:
                record = decode(key, payload)
            except CorruptRecord:
                continue
            joined += join_profiles(
                profiles, declared, record, did_of(payload), table.hash_of(key), now
            )
    return joined


def join_profiles(
    profiles: ProfileTable,
    declared: Profiles,
    record: DialogRecord,
    did: bytes,
    hash32: int,
    now: int,
) -> int:
    """Add a dialog to the dialog profiles that its record names, unless it is already a member.

    Only profiles declared in the configuration are considered. Return their number.
    """
    joined = 0
    for name, value in record.profiles if record.state != DialogState.DELETED else ():
        if declared.names.get(name) == (len(value) > 0):
            try:
                profiles.join(name + b"\0" + value, did, hash32, 0, now, True)
            except TableFull:
                continue
            joined += 1
    return joined


FILES: Final = (
    SharedFile(
        *("dialogs", DIALOGS_FILE, _open_dialogs, inherit_as(DialogTable)),
        is_persistent=True,
        change_table_id=table_ids.DIALOGS,
    ),
    SharedFile("profiles", PROFILES_FILE, _open_profiles, inherit_as(ProfileTable)),
)
