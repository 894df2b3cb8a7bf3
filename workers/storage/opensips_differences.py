"""Checks an OpenSIPS database for signs that sipherd would behave differently for its users.

`sipherd db check` prints the findings. Each names the setting that restores the OpenSIPS behaviour.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from datetime import UTC, datetime
from typing import Any, Final

from sqlalchemy import Connection, func, select

from proxy.dialog.encoding.opensips_fields import parse_opensips_list
from proxy.dialog.encoding.rows import read_row_version
from proxy.registrar.rows import KV_STORE_PREFIX
from proxy.shm.opensips_hash import opensips_hash
from proxy.storage import schema
from proxy.storage.modes import NO_DB
from workers.settings.sections import Config
from workers.storage.kamailio_schema import KamailioSchemaDetector
from workers.storage.setup import read_database

_MAX_SAMPLED_ROWS: Final = 100_000  # rows examined per table
# a DATETIME has no zone, and zones differ by multiples of 15 minutes
_UTC_OFFSET_GRANULARITY_S: Final = 900
_MAX_DIALOG_HASH_SIZE_LOG2: Final = 24
_OPENSIPS_DEFAULT_DIALOG_HASH_SIZE: Final = 4_096

_CompatibilityCheck = Callable[[Connection, Config], Iterator[str]]


def list_incompatibilities_with_opensips(url: str, config: Config) -> list[str]:
    """Inspect an OpenSIPS database and return a message for each way in which sipherd, as
    configured, would behave differently from OpenSIPS.
    """

    def operation(connection: Connection) -> list[str]:
        kamailio = KamailioSchemaDetector(connection)
        tables = kamailio.existing_tables - (kamailio.kamailio_table_names - {schema.subscriber_table.name})
        return [
            message
            for table, check in _COMPATIBILITY_CHECKS
            if table.name in tables
            for message in check(connection, config)
        ]

    return read_database(url, operation)


def _sample_rows(connection: Connection, *columns: Any) -> Sequence[Any]:
    return connection.execute(select(*columns).limit(_MAX_SAMPLED_ROWS)).all()


def _check_location_rows(connection: Connection, config: Config) -> Iterator[str]:
    """Inspect the `location` rows that OpenSIPS wrote, and yield a message for each way in which
    sipherd's configuration would treat them differently.
    """
    table, settings = schema.location_table.c, config.registrar
    columns = (table.username, table.domain, table.expires, table.last_modified, table.kv_store)
    rows = [
        row for row in _sample_rows(connection, *columns) if not str(row.kv_store or "").startswith(KV_STORE_PREFIX)
    ]
    if rows and config.storage.mode == NO_DB:
        yield f'{len(rows)} contacts are not loaded with [storage] mode = "{NO_DB}"'
    no_domain = sum(not row.domain for row in rows)
    if no_domain and config.storage.use_domain:
        yield (f"{no_domain} contacts have no domain: set [storage] use_domain = false to omit it too")
    elif len(rows) > no_domain and not config.storage.use_domain:
        yield f"{len(rows) - no_domain} contacts have a domain: set [storage] use_domain = true"
    max_contacts = max(Counter((row.username, row.domain) for row in rows).values(), default=0)
    if max_contacts > settings.max_contacts:
        yield f"a user has {max_contacts} contacts: set [registrar] max_contacts = {max_contacts}"
    short = sum(0 < _registration_lifetime_s(row) % _UTC_OFFSET_GRANULARITY_S < settings.min_expires for row in rows)
    if short and settings.short_expires == "refuse":
        bound = f"less than {settings.min_expires} s"
        yield (f'{short} phones register for {bound} and would get 423: set [registrar] short_expires = "raise"')


def _registration_lifetime_s(row: Any) -> int:
    """Estimate a contact's registration lifetime in seconds from its `location` row.

    The estimate is `expires` minus `last_modified`. It is off by the writer's UTC offset, because
    `last_modified` has no time zone and is read as UTC. Return 0 if the row is invalid.
    """
    try:
        modified = row.last_modified
        if isinstance(modified, str):
            modified = datetime.fromisoformat(modified)
        return int(row.expires) - int(modified.replace(tzinfo=UTC).timestamp())
    except (ValueError, TypeError, AttributeError):
        return 0


def _check_dialog_rows(connection: Connection, config: Config) -> Iterator[str]:
    """Inspect the `dialog` rows that OpenSIPS wrote, and yield a message for each way in which
    sipherd's configuration would treat them differently.
    """
    table, settings = schema.dialog_table.c, config.dialog
    columns = (table.dlg_id, table.callid, table.profiles, table.vars, table.caller_sock)
    rows = [row for row in _sample_rows(connection, *columns) if not read_row_version(row._mapping)]
    if rows and not settings.is_stored_in_database:
        yield (f'{len(rows)} established calls would not be tracked: set [dialog] enabled = true, db_mode = "realtime"')
    hash_sizes = [
        1 << bits
        for bits in range(_MAX_DIALOG_HASH_SIZE_LOG2 + 1)
        if all(opensips_hash(_to_bytes(row.callid)) & (1 << bits) - 1 == row.dlg_id >> 32 for row in rows)
    ]
    if rows and hash_sizes and settings.hash_size not in hash_sizes:
        size = _OPENSIPS_DEFAULT_DIALOG_HASH_SIZE if _OPENSIPS_DEFAULT_DIALOG_HASH_SIZE in hash_sizes else hash_sizes[0]
        yield f"OpenSIPS uses a different dialog hash size: set [dialog] hash_size = {size}"
    used_profiles = {
        (name.partition(b"/")[0].decode(errors="replace"), bool(value))
        for row in rows
        for name, value in parse_opensips_list(_to_bytes(row.profiles or ""))
    }
    for name, has_value in sorted(used_profiles):
        configured = settings.profiles if has_value else settings.profiles_no_value
        if settings.is_stored_in_database and name not in configured:
            setting = "profiles" if has_value else "profiles_no_value"
            yield f'calls are in the profile {name}: set [dialog] {setting} = [..., "{name}"]'
    local_sockets = {str(item) for item in config.listen.udp}
    foreign_sockets = {str(row.caller_sock) for row in rows if str(row.caller_sock).startswith("udp:")}
    for socket in sorted(item for item in foreign_sockets if item[4:] not in local_sockets):
        yield f'calls came in at {socket}: set [listen] udp = [..., "{socket[4:]}"]'


def _check_subscriber_rows(connection: Connection, config: Config) -> Iterator[str]:
    """Yield a warning if some users could not authenticate because they have no HA1 hash.

    Their plaintext passwords are used only if `[auth] calculate_ha1` is on.
    """
    table = schema.subscriber_table.c
    plaintext_query = select(func.count()).where(table.ha1 == "", table.password != "")
    count = connection.execute(plaintext_query).scalar_one()
    if count and not config.auth.calculate_ha1:
        yield f"{count} users have only a plain-text password: set [auth] calculate_ha1 = true"


def _to_bytes(value: Any) -> bytes:
    return value if isinstance(value, bytes) else str(value).encode()


_COMPATIBILITY_CHECKS: Final[tuple[tuple[Any, _CompatibilityCheck], ...]] = (
    (schema.location_table, _check_location_rows),
    (schema.dialog_table, _check_dialog_rows),
    (schema.subscriber_table, _check_subscriber_rows),
)
