"""`sipherd db import-tenants` and `sipherd db export-tenants`."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Final

from proxy.errors import SipherdError
from proxy.features.auth.directory_records import TENANT_NAME
from workers.provisioning.account_cells import AccountCells, format_settings, format_table, validate_fields
from workers.provisioning.changes import WriteRequest
from workers.provisioning.csv_import import CsvImport, normalize_domain_text
from workers.provisioning.damaged_cells import without_null
from workers.provisioning.models import HOST_REGEX, Tenant
from workers.provisioning.spreadsheet import TableRow
from workers.provisioning.store import RecordJson
from workers.provisioning.table_files import TableFile
from workers.provisioning.tenant_store import TenantStore
from workers.settings.sections import Config
from workers.storage.aliases import UserAddress
from workers.storage.subscribers import MAX_NAME_CHARS

_COLUMNS: Final = ("domain", "name", "number", "suspended")


class TenantImport(CsvImport):
    """An import of tenants with their settings."""

    record_kind = "tenants"
    table_name = TenantStore.table_name

    def __init__(self, file: TableFile, config: Config) -> None:
        self._cells = AccountCells(config, ("name", "number"), ("suspended",))
        self._tenants: dict[UserAddress, Tenant] = {}
        super().__init__(self._cells.open_table(file, _COLUMNS), config)

    def _add_record(self, record: TableRow) -> UserAddress:
        domain = without_null(record.cells["domain"])
        if len(domain) > MAX_NAME_CHARS or not re.fullmatch(HOST_REGEX, domain):
            raise SipherdError("the domain is not a host name such as example.com")
        key, tenant = (TENANT_NAME, normalize_domain_text(domain)), validate_fields(Tenant, self._cells.parse(record))
        if self._tenants.setdefault(key, tenant) != tenant:
            raise SipherdError(f"line {self._line_number_by_address[key]} has the same tenant with other values")
        return key

    def _split_rows(self) -> Iterable[Sequence[UserAddress]]:
        return [[*self._tenants]]  # they may swap their main numbers

    def _build_request(self, addresses: Sequence[UserAddress]) -> WriteRequest:
        entries = [self._build_entry(each, self._tenants[each]) for each in addresses]
        return WriteRequest(TenantStore, entries, check_settings=self._cells.check_settings)


def export_tenants(tenants: list[RecordJson]) -> str:
    """Return tenants as CSV, in a form that imports again."""
    rows = [
        {"domain": each["id"], "name": each["name"], "number": each["number"], "suspended": f"{each['suspended']:d}"}
        | format_settings(each["settings"])
        for each in tenants
    ]
    return format_table(rows, _COLUMNS, _COLUMNS)
