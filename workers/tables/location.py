"""The shared tables keyed by user: registrations, BLF subscriptions and stored requests."""

from __future__ import annotations

from typing import Final

from proxy.registrar.record import binding_count, units_of
from proxy.shm import table_ids
from proxy.shm.location_table import LocationTable
from workers.settings.sections import Config
from workers.tables.persistent import lasting

LOCATION: Final = "location.table"
WAITING: Final = 4  # a stored request needs the space of this many registrations
RINGING: Final = 2_500  # ringing calls stored for worker recovery if push is not used
PRIVATE_RECORDS: Final = 4_096


def bindings_in(payload: bytes) -> int:
    """Return the units of a stored location record, based on its live bindings."""
    return units_of(payload, binding_count(payload))


def private_location(config: Config, name: str) -> LocationTable:
    """Create a small process-private location table for records fetched from a database."""
    path = config.node.runtime_dir / f"{name}.private"
    path.unlink(missing_ok=True)
    table = LocationTable.create(str(path), PRIVATE_RECORDS, bytes_per_record=2_048)
    path.unlink()
    return table


def watched(config: Config) -> int:
    """Return the capacity of the BLF subscription table; 0 without dialog tracking."""
    return config.dialog.capacity if config.dialog.enabled else 0


def waited_for(config: Config) -> int:
    """Return the capacity of the table of stored requests that wait for phones."""
    return WAITING * (config.push.calls if config.push.reached else RINGING)


FILES: Final = (
    lasting(
        *("location", LOCATION, LocationTable, lambda config: config.location.capacity),
        *(bindings_in, table_ids.LOCATION),
    ),
    lasting(
        *("subscriptions", "subscriptions.table", LocationTable, watched),
        *(bindings_in, table_ids.SUBSCRIPTIONS),
    ),
    lasting(
        *("waking", "waking.table", LocationTable, waited_for, bindings_in, table_ids.WAKING),
    ),
)
