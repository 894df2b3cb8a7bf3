"""Finds the tenants, users, aliases and URIs that have changed in the database, whichever tool has written them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import orjson
from sqlalchemy import Connection, inspect

from proxy.registrar.domains import normalize_domain
from proxy.storage.provisioned import TENANTS_TABLE, is_mass_deletion, row_checksum
from workers.settings.phones import AuthSettings
from workers.storage.aliases import UserAddress, column_text
from workers.storage.change_token import read_change_token
from workers.storage.password_fingerprints import PasswordFingerprint, compute_fingerprint, is_password_revoked
from workers.storage.provisioned_table import ReplicatedSqlTable, hash_rows
from workers.system.durable_files import create_staging_file, install_durably

FINGERPRINT_FILE: Final = "password-fingerprints"
_KEY_COLUMNS: Final = {
    "subscriber": ("username", "domain"),
    "dbaliases": ("alias_username", "alias_domain"),
    "uri": ("username", "domain", "uri_user"),
    TENANTS_TABLE: ("", "domain"),  # a tenant's address has no name
}
# A tool may delete rows only to insert them again.
DELETION_GRACE_S: Final = 10.0
MASS_DELETION_GRACE_S: Final = 60.0

_Key = tuple[str, ...]


class _Entry(NamedTuple):
    """The remembered values of a row."""

    checksum: int
    detail: Any  # a user's password fingerprint, or an alias's owner


class _Page(NamedTuple):
    content_hash: int | None  # None if an earlier process has read it
    row_count: int
    entries: bytes  # as JSON, which needs a fraction of the memory
    row_hashes: Sequence[int] = ()  # so that only the changed rows of a page are summarized again


class Revocation(NamedTuple):
    """A user who has a new password, or is deleted."""

    user: UserAddress
    aliases: list[UserAddress]
    fingerprint: PasswordFingerprint | None  # of the new password; None if the user is deleted


class UserChanges(NamedTuple):
    """The result of a scan."""

    keys_by_table: dict[str, list[list[str]]]
    revocations: list[Revocation]
    has_new_table: bool = False  # its first scan has nothing to compare with, so any of its rows may have changed


class UserTableScanner:
    """Compares the tables with the previous scan, and only reads them.

    The fingerprints are kept in a file, so that a password that changes while the server is stopped is noticed too.
    """

    def __init__(self, auth: AuthSettings, directory: Path) -> None:
        self._auth, self._file = auth, directory / FINGERPRINT_FILE
        self._change_token: Any = None
        self._pages: dict[str, dict[int, _Page]] = {}
        # the rows that are gone, each with the end of its grace period
        self._missing: dict[str, dict[_Key, tuple[float, _Entry]]] = defaultdict(dict)
        with suppress(OSError):
            pages = self._file.read_bytes().splitlines()
            # No page of the table has such a number, so all their rows are compared.
            self._pages["subscriber"] = {-(2**63) - index: _Page(None, 0, each) for index, each in enumerate(pages)}

    def scan(self, connection: Connection, now: float) -> UserChanges:
        """Return the changes since the previous scan. After an exception, the next scan returns them."""
        token, scanned = read_change_token(connection, [*_KEY_COLUMNS]), {}
        if token != self._change_token:
            names = [name for name in _KEY_COLUMNS if inspect(connection).has_table(name)]
            scanned = {name: self._read_pages(connection, name) for name in names}
        self._change_token = token
        changes = UserChanges({}, [], any(pages and name not in self._pages for name, pages in scanned.items()))
        fingerprints: dict[_Key, PasswordFingerprint | None] = {}
        for name in _KEY_COLUMNS:
            keys = self._compare(name, scanned[name], now, fingerprints) if name in scanned else []
            expired = [key for key, (deadline, _) in self._missing[name].items() if deadline <= now]
            for key in expired:
                del self._missing[name][key]
            if name == "subscriber":
                fingerprints |= dict.fromkeys(expired)
            if keys or expired:
                changes.keys_by_table[name] = [*map(list, (*keys, *expired))]
        aliases = self._group_aliases() if fingerprints else {}
        for (user, domain), fingerprint in fingerprints.items():
            changes.revocations.append(Revocation((user, domain), aliases.get((user, domain), []), fingerprint))
        return changes

    def _read_pages(self, connection: Connection, name: str) -> dict[int, _Page]:
        table, known, pages = ReplicatedSqlTable(connection, name), self._pages.get(name, {}), {}
        for number, content_hash, read_rows in table.iter_pages(connection):
            page = known.get(number)
            if page is None or page.content_hash != content_hash:
                rows, old_hashes = read_rows(), page.row_hashes if page else ()
                old = dict(zip(old_hashes, orjson.loads(page.entries), strict=True)) if page and old_hashes else {}
                hashes = hash_rows(rows)
                entries = [
                    old.get(row_hash) or self._summarize(table, table.parse_row(row).values)
                    for row, row_hash in zip(rows, hashes, strict=True)
                ]
                page = _Page(content_hash, len(entries), orjson.dumps(entries), hashes)
            pages[number] = page
        return pages

    def _summarize(self, table: ReplicatedSqlTable, values: tuple[Any, ...]) -> tuple[_Key, int, Any]:
        row = dict(zip(table.columns, values, strict=True))
        is_user = table.name == "subscriber"
        detail = compute_fingerprint(row, self._auth) if is_user else _read_key(row, _KEY_COLUMNS["subscriber"])
        return _read_key(row, _KEY_COLUMNS[table.name]), row_checksum(table.columns, values), detail

    def _compare(
        self, name: str, pages: dict[int, _Page], now: float, fingerprints: dict[_Key, PasswordFingerprint | None]
    ) -> list[_Key]:
        """Adopt a table's pages, and return the changed keys. Add the users with a new password to `fingerprints`."""
        known, self._pages[name] = self._pages.get(name), pages
        is_user, missing, changed = name == "subscriber", self._missing[name], []
        if known is None:
            self._save(is_user)
            return []
        is_restored = any(page.content_hash is None for page in known.values())  # only its fingerprints are current
        old = dict(_decode(page for number, page in known.items() if pages.get(number) is not page))
        has_new_fingerprints = False
        for key, entry in _decode(page for number, page in pages.items() if known.get(number) is not page):
            previous = old.pop(key, None)
            has_new_fingerprints |= previous is None or previous.detail != entry.detail
            if previous is None or (previous.detail != entry.detail if is_restored else previous != entry):
                changed.append(key)
            if previous is None:
                # A user without a domain may have got one.
                previous = missing.pop(key, (now, None))[1] or (old.pop((key[0], ""), None) if is_user else None)
            if is_user and previous is not None and is_password_revoked(previous.detail, entry.detail):
                fingerprints[key] = entry.detail
        is_mass = is_mass_deletion(len(old), sum(page.row_count for page in pages.values()))
        deadline = now + (MASS_DELETION_GRACE_S if is_mass else DELETION_GRACE_S)
        missing |= {key: (deadline, entry) for key, entry in old.items()}
        self._save(is_user and (has_new_fingerprints or bool(old)))
        return changed if is_mass else [*changed, *old]

    def _save(self, is_needed: bool) -> None:
        if is_needed:
            with suppress(OSError):  # on a full disk, the next start compares with older fingerprints
                staged = create_staging_file(self._file)
                staged.write_bytes(b"\n".join(page.entries for page in self._pages["subscriber"].values()))
                install_durably(staged, self._file)

    def _group_aliases(self) -> dict[UserAddress, list[UserAddress]]:
        aliases = defaultdict(list)
        for (name, domain), entry in _decode(self._pages.get("dbaliases", {}).values()):
            aliases[entry.detail[0], entry.detail[1]].append((name, domain))
        return aliases


def _read_key(row: dict[str, Any], columns: tuple[str, ...]) -> _Key:
    name, domain, *rest = (column_text(row.get(column)) for column in columns)
    return name, normalize_domain(domain.encode()).decode(), *rest


def _decode(pages: Iterable[_Page]) -> Iterator[tuple[_Key, _Entry]]:
    for page in pages:
        with suppress(ValueError):  # a damaged file
            yield from ((tuple(key), _Entry(checksum, detail)) for key, checksum, detail in orjson.loads(page.entries))
