"""The shared files for authentication: the query cache, the user directory, used nonces and small database tables.

All but the counts of wrong passwords survive a restart, so the server can start while the database is unreachable.
"""

from __future__ import annotations

import mmap
import os
import secrets
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final, TypeVar

from proxy.features.auth.result_cache import UserCache
from proxy.features.auth.trunk_records import is_released_table_current
from proxy.shm.database_table_cache import SharedDatabaseTableCache
from proxy.shm.directory_table import DirectoryTable
from proxy.shm.leaky_buckets import LeakyBuckets
from proxy.shm.nonce_table import NonceTable
from proxy.shm.query_cache_table import QueryCacheTable
from workers.settings.phones import AuthSettings
from workers.tables.file_specs import SharedFileSpec, TableSetupContext, make_reopen_function_for_upgrade
from workers.tables.persistent import open_and_resize_table, open_shared_file_or_quarantine

DB_QUERY_CACHE_FILE: Final = "answers.table"
USER_DIRECTORY_FILE: Final = "directory.table"
RELEASED_TRUNKS_FILE: Final = "trunks.table"  # of release 1.4, which needs it if an upgrade is rolled back
_NONCES_FILE: Final = "nonces.table"
_WRONG_PASSWORDS_FILE: Final = "passwords.state"
WRONG_PASSWORD_BUCKETS: Final = 65_536
DOMAIN_AND_ADDRESS_LISTS_FILE: Final = "lists.page"
DIALPLAN_LIST_FILE: Final = "dialplan.page"  # lists added in later versions
DOMAIN_CACHED_TABLE_ID: Final = 0
ADDRESS_CACHED_TABLE_ID: Final = 1
TABLE_COUNT_IN_DOMAIN_ADDRESS_FILE: Final = 2
DIALPLAN_CACHED_TABLE_ID: Final = 2
_TABLE_COUNT_IN_DIALPLAN_FILE: Final = 1
_CACHE_ENTRIES_PER_USER: Final = 1.5  # aliases and unknown names need entries too
_DIRECTORY_RECORDS_PER_USER: Final = 5  # the settings, the credentials, an alias, a profile, and room for trunks
_MIN_DIRECTORY_RECORDS: Final = 1_000

FileT = TypeVar("FileT", NonceTable, SharedDatabaseTableCache)


@dataclass(frozen=True, slots=True)
class AccessControlTables:
    """The workers' shared copies of database data on users, domains and addresses."""

    query_cache: QueryCacheTable
    domain_and_address_rows: SharedDatabaseTableCache
    dialplan_rows: SharedDatabaseTableCache
    nonces: NonceTable | None  # None: authentication is disabled

    def locate_cached_database_table(self, table_id: int) -> tuple[SharedDatabaseTableCache, int]:
        """Return where the shared copy of a small database table is stored.

        `table_id` identifies the table, such as `DOMAIN_CACHED_TABLE_ID`. The result is the shared
        file and the table's index within it.
        """
        if table_id < TABLE_COUNT_IN_DOMAIN_ADDRESS_FILE:
            return self.domain_and_address_rows, table_id
        return self.dialplan_rows, table_id - TABLE_COUNT_IN_DOMAIN_ADDRESS_FILE


def build_query_cache(settings: AuthSettings, tables: AccessControlTables) -> UserCache:
    """Build the database query cache with the configured TTLs."""
    return UserCache(
        tables.query_cache,
        ttl=settings.cache_ttl,
        negative_ttl=settings.negative_ttl,
        max_age_while_db_down_s=settings.stale_seconds,
    )


def _open_query_cache(context: TableSetupContext) -> QueryCacheTable | None:
    """Open the shared cache of user query results; return None if no database is used."""
    if not context.config.needs_storage_process:
        return None
    capacity = int(context.config.auth.cache * _CACHE_ENTRIES_PER_USER)
    return open_and_resize_table(context, DB_QUERY_CACHE_FILE, QueryCacheTable, capacity)


def _open_user_directory(context: TableSetupContext) -> DirectoryTable | None:
    """Open the copy of all users and aliases; return None if no SQL database is used."""
    if not (context.config.needs_storage_process and context.config.storage.sql_urls):
        return None
    capacity = max(context.config.auth.cache * _DIRECTORY_RECORDS_PER_USER, _MIN_DIRECTORY_RECORDS)
    table = open_and_resize_table(context, USER_DIRECTORY_FILE, DirectoryTable, capacity)
    if not context.config.auth.enabled:
        release_disk_space(table)  # until a policy uses it, which a reload can bring about
    return table


def release_disk_space(table: DirectoryTable) -> None:
    """Make the record pages of a table a hole in its file if none is in use. No other process may have it open.

    `reserve_disk_space` must then precede the first write, which could otherwise end in SIGBUS.
    """
    slabs = table.slabs
    if all(slabs.page_size_class(page) < 0 for page in range(slabs.page_count)):
        with suppress(OSError), mmap.mmap(table.arena.descriptor, 0) as file:  # not every file system has holes
            file.madvise(mmap.MADV_REMOVE, -(-slabs.pages_offset // mmap.PAGESIZE) * mmap.PAGESIZE)


def reserve_disk_space(table: DirectoryTable) -> None:
    """Allocate the whole file of a table; raise OSError if the file system is full."""
    os.posix_fallocate(table.arena.descriptor, 0, table.file_size_bytes)


def _open_released_trunks(context: TableSetupContext) -> DirectoryTable | None:
    """Open release 1.4's file of trunks, or delete it and return None once the directory has taken its place."""
    path, directory = context.directory / RELEASED_TRUNKS_FILE, context.opened_tables["user_directory"]
    if directory is not None and context.config.auth.enabled and path.exists():
        table = open_and_resize_table(
            context, path.name, DirectoryTable, max(context.config.auth.cache, _MIN_DIRECTORY_RECORDS)
        )
        if is_released_table_current(directory, table):
            return table
        table.close(is_clean_shutdown=True)
    path.unlink(missing_ok=True)
    return None


def _open_db_table_copies(name: str, count: int, context: TableSetupContext) -> SharedDatabaseTableCache | None:
    """Open a shared file that holds full copies of small database tables, such as `domain`.

    Return None if no database is used.
    """
    list_bytes = context.config.storage.list_bytes

    def create(path: str) -> SharedDatabaseTableCache:
        return SharedDatabaseTableCache.create(path, count, list_bytes)

    if not context.config.needs_storage_process:
        return None
    return _reuse_or_create_file(
        context, name, SharedDatabaseTableCache.open_and_recover, create, lambda page: page.max_list_bytes >= list_bytes
    )


def _open_used_nonce_table(context: TableSetupContext) -> NonceTable | None:
    """Open the nonce table; return None unless authentication and a database are in use."""
    auth = context.config.auth

    def create(path: str) -> NonceTable:
        now_ms = time.time_ns() // 1_000_000
        return NonceTable.create(path, auth.nonces, auth.nonce_lifetime * 1_000, now_ms)

    if not (context.config.needs_storage_process and auth.enabled):
        return None
    return _reuse_or_create_file(
        context,
        _NONCES_FILE,
        NonceTable.open_and_recover,
        create,
        lambda table: _nonce_table_matches_settings(table, auth),
    )


def _create_wrong_password_buckets(context: TableSetupContext) -> LeakyBuckets | None:
    """Create the counts of wrong passwords; return None unless authentication is enabled."""
    if not context.config.auth.enabled:
        return None
    path = context.delete_old_file_and_get_path(_WRONG_PASSWORDS_FILE)
    return LeakyBuckets.create(path, WRONG_PASSWORD_BUCKETS, secrets.randbits(63))


def _nonce_table_matches_settings(nonces: NonceTable, auth: AuthSettings) -> bool:
    """Return True if a nonce table has the configured capacity and nonce lifetime."""
    is_too_large = nonces.capacity >= 2 * max(auth.nonces, 10)
    has_same_lifetime = nonces.lifetime_ms == auth.nonce_lifetime * 1_000
    return has_same_lifetime and nonces.capacity >= auth.nonces and not is_too_large


def _reuse_or_create_file(
    context: TableSetupContext,
    name: str,
    attach: Callable[[str], FileT],
    create: Callable[[str], FileT],
    matches_settings: Callable[[FileT], bool],
) -> FileT:
    """Open an existing shared file if it is valid and suits the settings, or create it anew.

    `attach` opens the existing file, `matches_settings` checks it against the settings, and
    `create` makes an empty file. Discarding the old file is safe because its contents can be
    fetched again.
    """
    file = open_shared_file_or_quarantine(context.directory / name, attach, context.log.error)
    if file is not None:
        if matches_settings(file):
            return file
        file.close()
    return create(context.delete_old_file_and_get_path(name))


SHARED_FILE_SPECS: Final = (
    SharedFileSpec(
        "query_cache",
        DB_QUERY_CACHE_FILE,
        _open_query_cache,
        make_reopen_function_for_upgrade(QueryCacheTable),
        is_persistent=True,
    ),
    SharedFileSpec(
        "domain_and_address_rows",
        DOMAIN_AND_ADDRESS_LISTS_FILE,
        partial(_open_db_table_copies, DOMAIN_AND_ADDRESS_LISTS_FILE, TABLE_COUNT_IN_DOMAIN_ADDRESS_FILE),
        make_reopen_function_for_upgrade(SharedDatabaseTableCache),
        is_persistent=True,
    ),
    SharedFileSpec(
        *(
            "dialplan_rows",
            DIALPLAN_LIST_FILE,
            partial(_open_db_table_copies, DIALPLAN_LIST_FILE, _TABLE_COUNT_IN_DIALPLAN_FILE),
            make_reopen_function_for_upgrade(SharedDatabaseTableCache),
        ),
        is_persistent=True,
    ),
    SharedFileSpec(
        "nonces", _NONCES_FILE, _open_used_nonce_table, make_reopen_function_for_upgrade(NonceTable), is_persistent=True
    ),
    SharedFileSpec(
        "wrong_passwords",
        _WRONG_PASSWORDS_FILE,
        _create_wrong_password_buckets,
        make_reopen_function_for_upgrade(LeakyBuckets),
    ),
    SharedFileSpec(
        "user_directory",
        USER_DIRECTORY_FILE,
        _open_user_directory,
        make_reopen_function_for_upgrade(DirectoryTable),
        is_persistent=True,
    ),
    SharedFileSpec(
        "released_trunks",
        RELEASED_TRUNKS_FILE,
        _open_released_trunks,
        make_reopen_function_for_upgrade(DirectoryTable),
        is_persistent=True,
    ),
)
