"""Database access for tenants."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

from sqlalchemy import Connection, RowMapping, bindparam, delete, insert, select, update

from proxy.features.auth.directory_records import NO_TENANT, TenantRecord
from proxy.features.auth.user_settings import decode_settings
from proxy.registrar.domains import Domains
from proxy.storage import schema
from workers.provisioning.account_fields import change_settings, parse_public_number, require_dialog_tracking
from workers.provisioning.edits import FieldChanges, build_edit, compare_records
from workers.provisioning.models import Domain, Tenant
from workers.provisioning.problems import FieldPath, make_http_409_error
from workers.provisioning.public_numbers import describe_taken_main_number
from workers.provisioning.store import ApiWriteOperation, ProvisioningRecordStore, RecordJson, RecordPage
from workers.provisioning.table_stores import DomainStore
from workers.storage.aliases import UserAddress, address_in_row, has_table
from workers.storage.directory_rows import parse_tenant, read_domain, settings_text
from workers.storage.query_handlers import build_domain_condition, domain_patterns, domain_sql_condition, in_tenant
from workers.storage.subscribers import list_served_domains

_table = schema.tenants_table
_SELECT_TENANT: Final = select(_table).where(build_domain_condition(_table.c.domain))


def read_tenant(connection: Connection, domain: str) -> TenantRecord:
    """Return the tenant of a domain, which is empty if there is no record."""
    row = _read_row(connection, domain)
    return NO_TENANT if row is None else parse_tenant(row)


def _read_row(connection: Connection, domain: str, is_locking: bool = False) -> RowMapping | None:
    if not has_table(connection, _table):
        return None
    query = _SELECT_TENANT.with_for_update() if is_locking else _SELECT_TENANT
    return connection.execute(query, domain_patterns(domain)).mappings().first()


class TenantStore(ProvisioningRecordStore[Tenant]):
    """Reads and writes tenants. A tenant's id is its domain."""

    table_name = _table.name
    normalize_record_id = staticmethod(DomainStore.normalize_record_id)

    def get(self, record_id: str) -> RecordJson | None:
        """Return a tenant, or None."""
        row = _read_row(self.connection, record_id)
        return None if row is None else _render(row)

    def list_records(self, after: str, limit: int, **filters: str) -> RecordPage:
        """Return up to `limit` tenants that follow the id `after`, sorted by domain."""
        query = select(_table).where(_table.c.domain > after, *in_tenant(_table.c.domain, filters.get("tenant")))
        query = query.order_by(_table.c.domain).limit(limit + 1)
        rows = self.connection.execute(query).mappings().all() if has_table(self.connection, _table) else []
        return RecordPage([*map(_render, rows[:limit])], rows[limit - 1]["domain"] if len(rows) > limit else None)

    def put(self, entries: Sequence[ApiWriteOperation[Tenant]]) -> int:
        """Create or change tenants, and return how many were created."""
        if entries and not has_table(self.connection, _table):
            raise make_http_409_error((), f"the database has no table {_table.name}: run `sipherd db upgrade`")
        if entries and not self.config.auth.use_domain:
            raise make_http_409_error((), "tenants need [auth] use_domain, because all domains share their users")
        created = [entry for entry in entries if self._write(entry)]
        for entry in reversed(entries):  # only now, so that two tenants can swap their numbers
            number = read_tenant(self.connection, entry.id).number if entry.body.number else ""
            if reason := number and describe_taken_main_number(self.connection, number, entry.id):
                raise make_http_409_error((*entry.location_in_batch, "number"), reason)
        if created:
            self._serve_domains(list_served_domains(self.connection, self.config), created)
        return len(created)

    def delete(self, record_id: str, error_field_path: FieldPath) -> bool:
        """Delete a tenant that has no users. Its users would otherwise lose its suspension and restrictions."""
        self.changed_records.tenants.add(record_id)
        if (row := _read_row(self.connection, record_id, is_locking=True)) is None:
            return False
        if users := self._list_users(record_id):
            raise make_http_409_error(error_field_path, f"{record_id} still has users, such as {'@'.join(users[0])}")
        self.connection.execute(delete(_table).where(_table.c.id == row["id"]))
        fields = compare_records(_describe_columns(row), None)
        self.changed_records.edits.add(build_edit("remove", "tenant", record_id, record_id, fields))
        return True

    def _write(self, entry: ApiWriteOperation[Tenant]) -> bool:
        """Store a tenant, and return True if it is new."""
        row, changes = _read_row(self.connection, entry.id, is_locking=True), self.changed_records
        values, fields = self._compute_changes(entry, row or {})
        if row is None:
            self.connection.execute(insert(_table), {"domain": entry.id, **values})
        elif values:
            self.connection.execute(update(_table).where(_table.c.id == bindparam("row")), {"row": row["id"], **values})
        if row is None or values:
            changes.edits.add(build_edit("add" if row is None else "change", "tenant", entry.id, entry.id, fields))
        changes.tenants.add(entry.id)
        if entry.body.suspended:
            changes.released_addresses.update(self._list_addresses(entry.id))
        if entry.body.end_calls:
            require_dialog_tracking(self.config, entry.location_in_batch)
            changes.addresses_to_hang_up.update(self._list_addresses(entry.id))
        return row is None

    def _compute_changes(
        self, entry: ApiWriteOperation[Tenant], row: Mapping[Any, Any]
    ) -> tuple[dict[str, Any], FieldChanges]:
        """Return the columns that change, and their fields for the change log."""
        body, location = entry.body, entry.location_in_batch
        given = {
            "name": body.name or None,
            "number": parse_public_number(body.number, [row.get("number") or ""], self.config, location) or None,
            "suspended": 1 if body.suspended else None,
        }
        values: dict[str, Any] = {
            name: value
            for name, value in given.items()
            if name in body.model_fields_set and value != (row.get(name) or None)
        }
        fields = compare_records(_describe_columns(row), _describe_columns({**row, **values}))
        if body.settings:
            stored = settings_text(row.get("settings"))
            number = {**row, **values}.get("number") or ""
            settings, changed = change_settings(self.check_settings, stored, body.settings, "", number, location)
            values |= {"settings": settings} if changed else {}
            fields |= changed
        return values, fields

    def _serve_domains(self, served: Domains, entries: list[ApiWriteOperation[Tenant]]) -> None:
        unserved = [each for each in entries if not served.is_local_host(each.id.encode())]
        if unserved:
            domains = [
                ApiWriteOperation(each.id, Domain.model_validate({}), each.location_in_batch) for each in unserved
            ]
            DomainStore(self.connection, self.config, self.changed_records).put(domains)
            self.changed_records.record_ids.update(each.id for each in unserved)

    def _list_users(self, domain: str) -> list[UserAddress]:
        users = schema.subscriber_table.c
        query = select(users.username, users.domain).where(domain_sql_condition(users.domain, domain))
        return [*map(address_in_row, self.connection.execute(query).mappings())]

    def _list_addresses(self, domain: str) -> list[UserAddress]:
        """Return a tenant's users and their aliases."""
        aliases = schema.dbaliases_table
        query = select(aliases).where(domain_sql_condition(aliases.c.domain, domain))
        rows = self.connection.execute(query).mappings().all() if has_table(self.connection, aliases) else []
        return [*self._list_users(domain), *(address_in_row(row, "alias_") for row in rows)]


def _describe_columns(row: Mapping[Any, Any]) -> RecordJson:
    """Return a row's fields for the change log, without the settings, which may be secret."""
    return {"name": row.get("name"), "number": row.get("number"), "suspended": row.get("suspended") in (1, "1")}


def _render(row: RowMapping) -> RecordJson:
    tenant = parse_tenant(row)
    return {
        "id": read_domain(row["domain"]),
        "name": tenant.name,
        "number": tenant.number,
        "suspended": tenant.is_suspended,
        "settings": decode_settings(tenant.settings),
    }
