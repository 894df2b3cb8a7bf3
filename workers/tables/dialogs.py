"""The shared files for dialog tracking: the persistent dialog table and the profile table.

The profile table is rebuilt from the dialogs at every start, so it is kept in anonymous memory. A
file would be slower. The kernel write-protects a file's page whenever it has written the page to
disk, so nearly every call would cause a page fault.
"""

from __future__ import annotations

import secrets
import time
from typing import Final

from proxy.dialog.billing.clock_steps import SteadyClock
from proxy.dialog.billing.outage import Outage
from proxy.dialog.encoding.decoded import DialogRecord, decode_dialog_record
from proxy.dialog.encoding.record import read_dialog_id
from proxy.dialog.profiles import DialogProfiles
from proxy.dialog.states import DialogState
from proxy.dialog.timers.intervals import DialogTimerSettings
from proxy.errors import CorruptRecord, TableFull
from proxy.limits.bounds import MAX_GATEWAYS, MAX_PROFILES_PER_DIALOG
from proxy.shm import table_ids
from proxy.shm.batch_scan import iter_batches
from proxy.shm.dialog_table import DialogTable
from proxy.shm.profile_table import DialogProfileTable
from proxy.shm.table_integrity import set_intact_since_timestamp_if_unset
from workers.settings.cluster_rules import clusters_sharing_profile_counts, gateway_quota_cluster_id
from workers.settings.storage import DialogSettings
from workers.system.clocks import monotonic_ms, wall_ms
from workers.tables.dialog_journal import replay_journal
from workers.tables.file_specs import SharedFileSpec, TableSetupContext, make_reopen_function_for_upgrade
from workers.tables.persistent import open_persistent_table

_DIALOGS_FILE: Final = "dialogs.table"
_DIALOG_PROFILES_FILE: Final = "profiles.table"  # its name in an in-place upgrade
DIALOGS_PER_SCAN_BATCH: Final = 1_000


def make_dialog_timer_settings(settings: DialogSettings) -> DialogTimerSettings:
    """Return the timer values of the `[dialog]` settings: the OPTIONS and re-INVITE ping intervals,
    the race condition timeout and the delete delay.
    """
    return DialogTimerSettings(
        options_ping_interval_s=settings.options_ping_interval,
        reinvite_ping_interval_s=settings.reinvite_ping_interval,
        cancel_2xx_race_timeout_s=settings.race_condition_timeout,
        ended_dialog_retention_s=settings.delete_delay,
        reconnect_grace_s=settings.reconnect_grace,
        pings_gateway_calls=settings.ping_gateway_calls,
    )


def _open_dialogs(context: TableSetupContext) -> DialogTable | None:
    """Open the persistent dialog table; return None if dialog tracking is disabled."""
    settings = context.config.dialog
    if not settings.enabled:
        return None
    table = open_persistent_table(context, _DIALOGS_FILE, DialogTable, settings.capacity)
    table.arena.cache_as_single_pages()
    replay_journal(context, table)
    set_intact_since_timestamp_if_unset(table, time.time())
    table.reseed_dialog_id_generator(int(time.time()))
    table.set_opensips_hash_size(opensips_hash_size(settings))
    Outage(table).on_server_start(wall_ms())
    SteadyClock(table).start(wall_ms(), monotonic_ms())
    if context.config.cluster.is_clustering_enabled:
        Outage(table).on_start_without_calls(wall_ms())
    return table


def opensips_hash_size(settings: DialogSettings) -> int:
    """Return `hash_size` rounded down to a power of two, as OpenSIPS does."""
    return 1 << settings.hash_size.bit_length() - 1


def _create_dialog_profile_table(context: TableSetupContext) -> DialogProfileTable | None:
    """Create the shared table of dialog profile counts and fill it from the stored dialogs.

    Return None if dialog tracking is disabled.
    """
    config, table = context.config, context.opened_tables["dialogs"]
    if table is None:
        return None
    settings = config.dialog
    capacity = max(settings.capacity, table.capacity)
    # the gateway profile has few values
    value_profile_count = min(len(settings.profiles), MAX_PROFILES_PER_DIALOG)
    site_profile_count = 2 * config.cluster.has_sites  # the states of caller and callee (site_calls.py)
    value_profile_count += site_profile_count
    # also leave space for values used only on peer nodes
    if clusters_sharing_profile_counts(config):
        value_profile_count *= 2
    profiles_per_call = min(1 + len(settings.profiles) + len(settings.profiles_no_value), MAX_PROFILES_PER_DIALOG)
    uses_quotas = gateway_quota_cluster_id(config) > 0
    profiles_per_call += uses_quotas + site_profile_count
    labels = capacity  # call_index.py
    profiles = DialogProfileTable.create(
        None,
        MAX_GATEWAYS * (1 + uses_quotas) + value_profile_count * capacity * 3 // 2 + labels,
        profiles_per_call * capacity * 2,
        hash_seed=secrets.randbits(63),
    )
    configured_profiles = DialogProfiles(profiles, settings.profiles, settings.profiles_no_value)
    membership_count = _rebuild_dialog_profiles(profiles, configured_profiles, table)
    if membership_count:
        context.log.info("dialog profiles rebuilt", members=membership_count)
    return profiles


def _rebuild_dialog_profiles(
    profiles: DialogProfileTable, configured_profiles: DialogProfiles, table: DialogTable
) -> int:
    """Add every live dialog to its profiles; return the number of memberships."""
    membership_count, now = 0, int(time.time())
    for records in iter_batches(table.scan, DIALOGS_PER_SCAN_BATCH):
        for key, payload in records:
            try:
                record = decode_dialog_record(key, payload)
            except CorruptRecord:
                continue
            membership_count += add_dialog_to_profiles(
                profiles, configured_profiles, record, read_dialog_id(payload), table.hash_key(key), now
            )
    return membership_count


def add_dialog_to_profiles(
    profile_table: DialogProfileTable,
    configured_profiles: DialogProfiles,
    record: DialogRecord,
    dialog_id: bytes,
    dialog_key_hash: int,
    now: int,
) -> int:
    """Count a dialog in each dialog profile that its record lists; return the number of profiles.

    A dialog is never counted twice in a profile. Profiles that are not in `configured_profiles` are
    skipped. `dialog_key_hash` is the hash of the dialog's key in the dialog table.
    """
    membership_count = 0
    for name, value in record.profiles if record.state != DialogState.DELETED else ():
        if configured_profiles.takes_value_by_profile_name.get(name) == (len(value) > 0):
            try:
                profile_table.add_dialog_within_limit(name + b"\0" + value, dialog_id, dialog_key_hash, 0, now, True)
            except TableFull:
                continue
            membership_count += 1
    return membership_count


SHARED_FILE_SPECS: Final = (
    SharedFileSpec(
        *("dialogs", _DIALOGS_FILE, _open_dialogs, make_reopen_function_for_upgrade(DialogTable)),
        is_persistent=True,
        table_id_in_change_log=table_ids.DIALOGS_TABLE_ID,
    ),
    SharedFileSpec(
        "dialog_profiles",
        _DIALOG_PROFILES_FILE,
        _create_dialog_profile_table,
        make_reopen_function_for_upgrade(DialogProfileTable),
    ),
)
