"""`sipherd db import-aliases`: DIDs and other aliases from CSV."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from proxy.errors import SipherdError
from workers.provisioning.changes import WriteRequest
from workers.provisioning.csv_import import ROWS_PER_REQUEST, CsvImport
from workers.provisioning.models import Alias
from workers.provisioning.spreadsheet import TableReader, TableRow
from workers.provisioning.table_files import TableFile
from workers.provisioning.table_header import build_layout
from workers.provisioning.user_stores import AliasStore
from workers.settings.sections import Config
from workers.storage.aliases import UserAddress
from workers.storage.row_writer import split_into_write_chunks

_COLUMNS: Final = ("alias", "user", "domain", "alias_domain")
_SYNONYMS: Final = {"did": "alias", "number": "alias", "aliasusername": "alias", "username": "user"}


class AliasImport(CsvImport):
    """An import of aliases. Unless `may_move` is set, an alias that another user has is an error."""

    record_kind = "aliases"
    table_name = AliasStore.table_name

    def __init__(
        self,
        file: TableFile,
        config: Config,
        may_move: bool = False,
        is_forced: bool = False,
        tenant: str = "",
    ) -> None:
        self._flags = {"move": may_move, "force": is_forced}
        self._owner_by_alias: dict[UserAddress, UserAddress] = {}
        sheet = TableReader(file, build_layout(_COLUMNS, _SYNONYMS))
        if "user" not in sheet.columns:
            raise SipherdError("the header has no column user")
        super().__init__(sheet, config, tenant)

    def _add_record(self, record: TableRow) -> UserAddress:
        owner = self._parse_address(record, "user", "domain")
        alias = self._parse_address(record, "alias", "alias_domain", owner[1])
        if self._owner_by_alias.setdefault(alias, owner) != owner:
            raise SipherdError(f"line {self._line_number_by_address[alias]} has the same alias for another user")
        return alias

    def _split_rows(self) -> Iterable[Sequence[UserAddress]]:
        # Each request reads its tenants. The sort is stable, because a user presents the oldest number.
        aliases = sorted(self._owner_by_alias, key=lambda alias: self._owner_by_alias[alias][1])
        return split_into_write_chunks(aliases, ROWS_PER_REQUEST)

    def _build_request(self, addresses: Sequence[UserAddress]) -> WriteRequest:
        owners = [self._owner_by_alias[each] for each in addresses]
        bodies = {x: Alias.model_construct(None, user="@".join(x), **self._flags) for x in set(owners)}
        entries = [self._build_entry(alias, bodies[owner]) for alias, owner in zip(addresses, owners, strict=True)]
        return WriteRequest(AliasStore, entries)
