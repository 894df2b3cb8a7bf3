"""Decides whether an operator may make a write of users, aliases, tenants or the server's own records."""

from __future__ import annotations

import re
from typing import Any, Final

from sqlalchemy import Connection

from proxy.features.auth.directory_records import is_public_number
from proxy.features.auth.trunk_values import is_number_block
from workers.control.operations import access
from workers.control.operations.context import OperationContext
from workers.control.operations.setting_schemas import SELF_SERVICE
from workers.provisioning.account_names import read_existing_name
from workers.provisioning.changes import WriteRequest
from workers.provisioning.problems import ApiProblem
from workers.provisioning.store import ApiWriteOperation, ChangedRecords, ProvisioningRecordStore, RecordJson
from workers.provisioning.tenant_store import TenantStore
from workers.provisioning.user_stores import AliasStore, UserStore
from workers.storage.aliases import aliases_of

CUSTOMER_STORES: Final = (TenantStore, UserStore, AliasStore)
# A trunk's addresses and contacts decide whom the server trusts and calls, so no tenant's account may choose them.
_TRUST_FIELDS: Final = ("addresses", "contacts", "force")
_SOLD_FIELDS: Final[dict[type, tuple[str, ...]]] = {
    UserStore: ("pbx", "suspended"),
    TenantStore: ("number", "suspended"),
}
_OTHER_OWNER: Final = re.compile(r"(?:belongs to|is the main number of) (\S+?)(?=[:,;]?(?: |$))")


def check_write(context: OperationContext, connection: Connection, write: WriteRequest) -> None:
    """Raise ApiProblem unless an operator with a tenant may make a write. Call this in the write's transaction."""
    store = write.store_class(connection, context.config, ChangedRecords())
    for record_id, _ in write.ids_to_delete:
        record = _require_own_record(context, store, record_id)
        if isinstance(store, TenantStore):
            access.require_all_tenants(context.operator)
        if record and record.get("suspended"):  # a new user of that name would not be suspended
            access.require_selling(context.operator, "a suspended user")
        if record and any(_is_public(context, each) for each in _list_names(store, record)):
            access.require_selling(context.operator, "public numbers")
    for entry in write.records_to_put:
        _check_fields(context, store, entry, _require_own_record(context, store, entry.id) or {})


def hide_other_tenants(context: OperationContext, problem: ApiProblem) -> ApiProblem:
    """Return a rejection without the name of the other tenant or user who has a number."""

    def replace(match: re.Match[str]) -> str:
        return match[0] if access.may_see(context.operator, match[1]) else "belongs to another customer"

    if not context.operator.tenant or not _OTHER_OWNER.search(str(problem)):
        return problem
    hidden = ApiProblem(problem.status, _OTHER_OWNER.sub(replace, str(problem)))
    hidden.errors = [(field, _OTHER_OWNER.sub(replace, reason)) for field, reason in problem.errors]
    return hidden


def find_owner(record: RecordJson) -> str:
    """Return the account to which a record belongs. An alias belongs to its user, whatever its own domain is."""
    return str(record.get("user", record["id"]))


def _require_own_record(
    context: OperationContext, store: ProvisioningRecordStore[Any], record_id: str
) -> RecordJson | None:
    """Return the record that a write would change, or None for a new one. Raise a 404 for another tenant's."""
    record = store.find(record_id)
    if not access.may_see(context.operator, record_id if record is None else find_owner(record)):
        raise access.make_not_found_error(record_id)
    return record


def _check_fields(
    context: OperationContext, store: ProvisioningRecordStore[Any], entry: ApiWriteOperation[Any], stored: RecordJson
) -> None:
    operator, body = context.operator, entry.body
    given = {name: getattr(body, name) for name in body.model_fields_set}
    changed = {name for name, value in given.items() if (value or None) != (stored.get(name) or None)}
    if "user" in given:
        access.require_visible(operator, given["user"].lower().removesuffix("."))
    if not changed.isdisjoint(_TRUST_FIELDS):
        access.require_all_tenants(operator)
    if sold := changed.intersection(_SOLD_FIELDS.get(type(store), ())):
        access.require_selling(operator, f"`{min(sold)}`")
    is_new_number = not stored and not isinstance(store, TenantStore) and _is_public(context, entry.id)
    if is_new_number or (isinstance(store, UserStore) and "number" in changed and not _has_number(store, entry)):
        access.require_selling(operator, "public numbers")
    fields = context.resources.setting_fields if given.get("settings") else {}
    for name, value in given.get("settings", {}).items():
        if value != stored.get("settings", {}).get(name) and name in fields and not fields[name].get(SELF_SERVICE):
            access.require_selling(operator, f"the setting `{name}`")


def _list_names(store: ProvisioningRecordStore[Any], record: RecordJson) -> list[str]:
    """Return the IDs that are deleted with a record."""
    aliases = aliases_of(store.connection, (record["username"], record["domain"])) if "username" in record else []
    return [record["id"], *map("@".join, aliases)]


def _is_public(context: OperationContext, record_id: str) -> bool:
    name = read_existing_name(record_id.rpartition("@")[0], context.config)
    return is_public_number(name) or is_number_block(name)


def _has_number(store: UserStore, entry: ApiWriteOperation[Any]) -> bool:
    """Return True if a user is to present no number, or one that the user has already."""
    alias_id = f"{entry.body.number}@{access.read_domain(entry.id)}"
    alias = AliasStore(store.connection, store.config, ChangedRecords()).find(alias_id)
    return not entry.body.number or alias_id == entry.id or (alias is not None and alias["user"] == entry.id)
