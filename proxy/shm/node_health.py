"""Status values that one process publishes for the node's health check.

An example is the errno of a failed write to the CDR file. The values are stored in the table of
named shared integers that also holds the state of the periodic jobs.
"""

from __future__ import annotations

from typing import Final

from proxy.shm.named_integers import NamedSharedIntegers

# No job can have these names.
USES_SUBSCRIBER_DB_KEY: Final = b"@subscribers"  # 1 if workers take passwords from the database
CDR_FILE_ERRNO_KEY: Final = b"@cdr-errno"  # why the CDR file cannot be written; 0 if it can
FULL_TABLES_KEY: Final = b"@full-tables"  # one bit for each shared table that is nearly full
NO_MEDIA_RELAY_KEY: Final = b"@no-media-relay"  # 1 if no relay of a relay set responds
RELAY_REJECTS_SESSIONS_KEY: Final = b"@relay-rejects"  # 1 if the local relay responds, but opens no session
RELAY_UNTRIED_KEY: Final = b"@relay-untried"  # 1 if the local relay has not responded to its last trial session
NO_ROUTER_KEY: Final = b"@no-router"  # 1 if the interface of a virtual IP has lost a router, or its route through it
STORED_HASHES_KEY: Final = b"@hashes"  # one bit for each hash function for which subscribers have an HA1
AWAITS_DATABASE_KEY: Final = b"@awaits-database"  # 1 until the server has reached its databases for the first time
AWAITS_USERS_KEY: Final = b"@awaits-users"  # 1 while this node has yet to copy the users of a peer
INVALID_FILES_KEY: Final = b"@invalid-files"  # 1 if the configuration or the policy on disk would prevent a start
CONSOLE_OPENED_KEY: Final = b"@console"  # 1 once `sipherd console` has opened a port without `[control] http`
# As in policy_events.py: the low bits belong to the jobs, and the top bit prevents reuse.
_STATUS_VALUE_BIT_SHIFT: Final = 16
_ENTRY_RESERVED_BIT: Final = 1 << 62


def publish_health_value(shared_integers: NamedSharedIntegers, name: bytes, value: int) -> None:
    """Publish a status value for the health check, such as the CDR file's errno, under `name`."""
    offset = shared_integers.find_or_allocate_integer(name) if value else shared_integers.find_integer_offset(name)
    if offset:
        shared_integers.arena.compare_swap_u64(
            offset, shared_integers.arena.u64(offset), value << _STATUS_VALUE_BIT_SHIFT | _ENTRY_RESERVED_BIT
        )


def read_health_indicator(shared_integers: NamedSharedIntegers, name: bytes) -> int:
    """Return the health check status value `name`, or 0 if no process has published it."""
    offset = shared_integers.find_integer_offset(name)
    return (shared_integers.arena.u64(offset) & ~_ENTRY_RESERVED_BIT) >> _STATUS_VALUE_BIT_SHIFT if offset else 0
