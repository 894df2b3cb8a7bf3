"""`sipherd db import-aliases`: DIDs and other aliases from CSV."""

from __future__ import annotations

from collections import Counter
from typing import Final

from proxy.errors import SipherdError
from workers.provisioning.csv_import import CsvImport
from workers.provisioning.models import Alias
from workers.provisioning.problems import ApiProblem
from workers.provisioning.spreadsheet import CsvFileReader, CsvRow
from workers.provisioning.store import ApiWriteOperation, ChangedRecords
from workers.provisioning.user_stores import AliasStore
from workers.settings.sections import Config
from workers.storage.aliases import UserAddress
from workers.storage.setup import open_database, report_database_errors
from workers.storage.subscribers import (
    SubscriberWriteResult,
)

_COLUMNS: Final = ("alias", "user", "domain", "alias_domain")
_SYNONYMS: Final = {"did": "alias", "number": "alias", "aliasusername": "alias", "username": "user"}


class AliasImport(CsvImport):
    """An import of aliases. Unless `may_move` is set, an alias that another user has is an error."""

    record_kind = "aliases"

    def __init__(
        self, data: bytes, encoding: str | None, config: Config, may_move: bool, is_forced: bool = False
    ) -> None:
        self._flags = {"move": may_move, "force": is_forced}
        self._owner_by_alias: dict[UserAddress, UserAddress] = {}
        sheet = CsvFileReader(data, _COLUMNS, encoding, _SYNONYMS)
        if "user" not in sheet.columns:
            raise SipherdError("the header has no column user")
        super().__init__(sheet, config)

    def _add_record(self, record: CsvRow) -> UserAddress:
        owner = self._parse_address(record, "user", "domain")
        alias = self._parse_address(record, "alias", "alias_domain", owner[1])
        if self._owner_by_alias.setdefault(alias, owner) != owner:
            raise SipherdError(f"line {self._line_number_by_address[alias]} has the same alias for another user")
        return alias

    def write_to_database(self, url: str, changes: ChangedRecords) -> Counter[SubscriberWriteResult]:
        """Add or move the aliases, by the rules of the provisioning API."""
        lines, written = self._line_number_by_address, ChangedRecords()
        entries = [
            ApiWriteOperation(
                "@".join(alias),
                Alias.model_construct(None, user="@".join(owner), **self._flags),
                (f"line {lines[alias]}",),
            )
            for alias, owner in self._owner_by_alias.items()
        ]
        try:
            with open_database(url) as engine, report_database_errors(engine), engine.begin() as connection:
                added = AliasStore(connection, self._config, written).put(entries)
        except ApiProblem as problem:
            field, reason = problem.errors[0]
            raise SipherdError(f"{field.partition('.')[0]}: {reason}") from None
        changes.changed_users_and_aliases |= written.changed_users_and_aliases
        changes.released_addresses |= written.released_addresses
        moved = len(written.released_addresses)
        return Counter(dict(zip(SubscriberWriteResult, (added, moved, len(entries) - added - moved), strict=True)))
