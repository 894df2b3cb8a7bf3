"""The shared tables keyed by user: registrations, BLF subscriptions and stored requests."""

from __future__ import annotations

from typing import Final

from proxy.registrar.record import binding_count, location_gauge_weight
from proxy.shm import table_ids
from proxy.shm.location_table import LocationTable
from workers.settings.sections import Config
from workers.tables.persistent import declare_persistent_file

LOCATION_FILE: Final = "location.table"
SLOTS_PER_STORED_REQUEST: Final = 4  # a stored request needs the space of this many registrations
DEFAULT_STORED_CALLS: Final = 2_500  # ringing calls stored for worker recovery if push is not used
PRIVATE_RECORDS: Final = 4_096


def _location_units(payload: bytes) -> int:
    """Return what a stored location record adds to the table's count of registered contacts."""
    return location_gauge_weight(payload, binding_count(payload))


def create_private_location(config: Config, name: str) -> LocationTable:
    """Create a small process-private location table for records fetched from a database."""
    path = config.node.runtime_dir / f"{name}.private"
    path.unlink(missing_ok=True)
    table = LocationTable.create(str(path), PRIVATE_RECORDS, bytes_per_record=2_048)
    path.unlink()
    return table


def _subscription_capacity(config: Config) -> int:
    """Return the capacity of the BLF subscription table; 0 without dialog tracking."""
    return config.dialog.capacity if config.dialog.enabled else 0


def _stored_request_capacity(config: Config) -> int:
    """Return the capacity of the table that stores requests while they wait for a phone.

    They are stored while a push notification wakes the phone, and so that ringing calls survive a
    worker crash.
    """
    return SLOTS_PER_STORED_REQUEST * (
        config.push.calls if config.push.supported_providers else DEFAULT_STORED_CALLS
    )


FILES: Final = (
    declare_persistent_file(
        *("location", LOCATION_FILE, LocationTable, lambda config: config.location.capacity),
        *(_location_units, table_ids.LOCATION),
    ),
    declare_persistent_file(
        *("subscriptions", "subscriptions.table", LocationTable, _subscription_capacity),
        *(_location_units, table_ids.SUBSCRIPTIONS),
    ),
    declare_persistent_file(
        *(
            "waking",
            "waking.table",
            LocationTable,
            _stored_request_capacity,
            _location_units,
            table_ids.WAKING,
        ),
    ),
)
