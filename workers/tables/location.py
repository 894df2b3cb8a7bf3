"""The shared-memory tables keyed by user: registrations, BLF subscriptions, and the SIP requests
that are kept while a phone rings or is being woken by a push notification.
"""

from __future__ import annotations

from typing import Final

from proxy.shm import table_ids
from proxy.shm.location_table import LocationTable
from workers.settings.sections import Config
from workers.tables.persistent import make_persistent_file_spec

LOCATION_FILE: Final = "location.table"
# a stored request needs the space of this many registrations
_TABLE_SLOTS_PER_PENDING_SIP_REQUEST: Final = 2
# ringing calls stored for worker recovery if push is not used
_DEFAULT_MAX_RINGING_CALLS: Final = 2_500
_PRIVATE_LOCATION_TABLE_CAPACITY: Final = 4_096


def create_process_local_location_table(config: Config, name: str) -> LocationTable:
    """Create a small location table that only this process uses, for bindings read from a database.

    `name` is the name of its file, which is unlinked at once.
    """
    path = config.node.runtime_dir / f"{name}.private"
    path.unlink(missing_ok=True)
    table = LocationTable.create(str(path), _PRIVATE_LOCATION_TABLE_CAPACITY, bytes_per_record=2_048)
    path.unlink()
    table.slabs.preferred_free_list = 0  # no other process competes for it
    return table


def _subscription_capacity(config: Config) -> int:
    """Return the capacity of the BLF subscription table; 0 without dialog tracking."""
    return config.dialog.capacity if config.dialog.enabled else 0


def _pending_sip_request_table_capacity(config: Config) -> int:
    """Return the capacity of the shared table of pending SIP requests.

    A request is stored there while a push notification wakes the phone, and while a call rings, so
    that the call survives a worker crash.
    """
    return _TABLE_SLOTS_PER_PENDING_SIP_REQUEST * (
        config.push.calls if config.push.supported_providers else _DEFAULT_MAX_RINGING_CALLS
    )


SHARED_FILE_SPECS: Final = (
    make_persistent_file_spec(
        "location", LOCATION_FILE, LocationTable, lambda config: config.location.capacity, table_ids.LOCATION_TABLE_ID
    ),
    make_persistent_file_spec(
        "subscriptions", "subscriptions.table", LocationTable, _subscription_capacity, table_ids.SUBSCRIPTIONS_TABLE_ID
    ),
    make_persistent_file_spec(
        "requests_awaiting_phones",
        "waking.table",
        LocationTable,
        _pending_sip_request_table_capacity,
        table_ids.STORED_REQUESTS_TABLE_ID,
    ),
)
