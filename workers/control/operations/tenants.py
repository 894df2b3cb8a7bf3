"""A tenant's present state, the lists of users, and changes of all of a tenant's users at once."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from decimal import Decimal
from functools import partial
from typing import Annotated, Any, Final

from pydantic import Field
from sqlalchemy import Connection, RowMapping

from proxy.features.auth.user_settings import decode_settings
from workers.control.operations import access, records, user_queries
from workers.control.operations.calls import ActiveCalls, list_calls
from workers.control.operations.context import OperationContext
from workers.control.operations.parameters import DEFAULT_PAGE_SIZE, Account, Cursor, Domain, PageSize
from workers.control.operations.phones import PhoneReader
from workers.control.operations.results import Result
from workers.control.operations.settings import Setting, describe_settings
from workers.control.operations.spending import Spending, read_spending
from workers.provisioning.changes import WriteRequest
from workers.provisioning.models import MAX_RECORDS_PER_BATCH_REQUEST, User
from workers.provisioning.public_numbers import find_number_owner
from workers.provisioning.resources import API_RESOURCES_BY_NAME
from workers.provisioning.store import ApiWriteOperation, RecordJson
from workers.provisioning.user_stores import UserStore
from workers.storage.aliases import address_in_row, column_text
from workers.storage.directory_rows import settings_text
from workers.storage.subscribers import list_served_domains

_MAX_GROUPS: Final = 100
_MAX_CALLS: Final = 20
_MAX_USERS_SUMMED: Final = 200  # for the spending of a tenant without a cap
_TENANTS: Final = API_RESOURCES_BY_NAME["tenants"]


class UserSummary(Result):
    """A user in a list."""

    id: str
    display_name: str
    number: str
    is_suspended: bool
    phone_count: int
    """The registered and fixed contacts."""
    settings: dict[str, Any]
    """The user's own values, without secrets."""
    spent: str


class UserSummaries(Result):
    """Users, sorted by name."""

    items: list[UserSummary]
    next: str | None


class Group(Result):
    """A user whose calls ring other users."""

    id: str
    display_name: str
    members: list[str]
    is_hunt_group: bool


class TenantState(Result):
    """What the console's page of a tenant shows."""

    tenant: dict[str, Any]
    user_count: int
    notes: list[str]
    """What keeps calls from the tenant, or its users from calling."""
    groups: list[Group]
    settings: list[Setting]
    spending: Spending | None
    """Null for a tenant with over 200 users and no cap of its own."""
    calls: ActiveCalls


def read_tenant_record(context: OperationContext, domain: str) -> RecordJson:
    """Return a tenant. A domain without a record has an empty one."""
    access.require_visible(context.operator, domain)
    return records.find_record(context, _TENANTS, domain) or _make_empty_record(domain)


def _make_empty_record(domain: str) -> RecordJson:
    return {"id": domain, "name": "", "number": "", "suspended": False, "settings": {}}


def list_tenants(context: OperationContext, after: str, limit: int) -> tuple[list[RecordJson], str | None]:
    """Return a page of the tenants, with the configured domains that have no record, and the next page's cursor."""
    page = records.list_records(context, _TENANTS, after, limit)
    tenants = {
        domain: _make_empty_record(domain)
        for domain in context.config.node.domains
        if after < domain <= (page.next or domain) and access.may_see(context.operator, domain)
    }
    tenants |= {each["id"]: each for each in page.items}
    return [tenants[domain] for domain in sorted(tenants)], page.next


def get_tenant_state(context: OperationContext, domain: Domain) -> TenantState:
    """Show a tenant with its groups, the settings that its users inherit, its spending and its calls."""
    domain = domain.lower().removesuffix(".")
    tenant = read_tenant_record(context, domain)
    # Each query by domain reads the whole table, so a small tenant's users are read only once.
    rows = context.read(lambda connection: user_queries.read_users(connection, domain, [], _MAX_USERS_SUMMED + 1))
    user_count, is_large = len(rows), len(rows) > _MAX_USERS_SUMMED
    if is_large:
        user_count = context.read(lambda connection: user_queries.count_users(connection, domain))
    if not (rows or records.find_record(context, _TENANTS, domain) or _is_served(context, domain)):
        raise access.make_not_found_error(domain)
    settings = describe_settings(context, tenant["settings"])
    cap = next((each.value for each in settings if each.name == "tenant_daily_cents"), None)
    spending = _read_tenant_spending(context, domain, cap, rows)
    return TenantState(
        tenant=tenant,
        user_count=user_count,
        notes=[*_list_notes(context, tenant, spending)],
        groups=_list_groups(context.read(partial(_read_group_rows, domain)) if is_large else rows),
        settings=settings,
        spending=spending if access.may_see_spending(context.operator) else None,
        calls=list_calls(context, domain, _MAX_CALLS),
    )


def _is_served(context: OperationContext, domain: str) -> bool:
    return context.read(lambda each: list_served_domains(each, context.config)).is_local_host(domain.encode())


def _list_notes(context: OperationContext, tenant: RecordJson, spending: Spending | None) -> Iterator[str]:
    yield from () if spending is None else spending.list_notes(context.operator)
    if tenant["number"] and not context.read(lambda each: find_number_owner(each, [tenant["number"]], tenant["id"])):
        yield "No user or group has the main number, so calls to it fail. Add it to the numbers of one of them."


def _read_group_rows(domain: str, connection: Connection) -> list[RowMapping]:
    condition = user_queries.match_own_setting(connection, ["members"])
    return user_queries.read_users(connection, domain, [condition], _MAX_GROUPS)


def _list_groups(rows: list[RowMapping]) -> list[Group]:
    groups = []
    for row in rows:
        settings = _read_own_settings(row)
        if isinstance(members := settings.get("members"), list) and members:
            name, is_hunt_group = column_text(row.get("display_name")), bool(settings.get("hunt"))
            user = "@".join(address_in_row(row))
            groups.append(Group(id=user, display_name=name, members=[*map(str, members)], is_hunt_group=is_hunt_group))
    return groups


def _read_tenant_spending(
    context: OperationContext, domain: str, cap: object, rows: list[RowMapping]
) -> Spending | None:
    """Return a tenant's total. The server counts one only for a tenant with a cap, so the others' users are added."""
    if (spending := read_spending(context, domain, cap)) is None or spending.cap is not None:
        return spending
    if len(rows) > _MAX_USERS_SUMMED:
        return None
    total = sum((Decimal(_read_spent(context, "@".join(address_in_row(row)))) for row in rows), Decimal("0.00"))
    return Spending(spent=str(total), cap=None)


def _read_spent(context: OperationContext, user: str) -> str:
    return str(context.show("spending_show", user).get("spent", ""))


def list_user_summaries(
    context: OperationContext,
    tenant: Annotated[Account, Field(description="Only the users of this domain.")] = "",
    after: Cursor = "",
    limit: PageSize = DEFAULT_PAGE_SIZE,
) -> UserSummaries:
    """List users with their phones and their spending."""
    filters = {"tenant": tenant} if tenant else {}
    page = records.list_records(context, API_RESOURCES_BY_NAME["users"], after, limit, **filters)
    reader, schema = PhoneReader(context), context.resources.settings_schema
    items = []
    for user in page.items:
        addresses = {(name, user["domain"]) for name in (user["username"], user["number"]) if name}
        items.append(
            UserSummary(
                id=user["id"],
                display_name=user["display_name"],
                number=user["number"],
                is_suspended=user["suspended"] or user["tenant_suspended"],
                phone_count=len(reader.read(addresses)) + len(user["contacts"]),
                settings={x: value for x, value in user["settings"].items() if schema and x in schema.public_names},
                spent=_read_spent(context, user["id"]) if access.may_see_spending(context.operator) else "",
            )
        )
    return UserSummaries(items=items, next=page.next)


class ResetCount(Result):
    """The outcome of removing a setting from a tenant's users."""

    changed: int
    """The number of users who had a value of their own."""


def reset_user_settings(
    context: OperationContext,
    domain: Domain,
    name: Annotated[Account, Field(min_length=1, description="The setting's name", examples=["barred"])],
) -> ResetCount:
    """Remove the own value of a setting from all users of a tenant, so that they all inherit the tenant's."""
    access.require_customer_changes(context.operator)
    access.require_visible(context.operator, domain.lower())
    count, after = 0, ""
    while rows := context.read(partial(_read_users_with, domain, name, after)):
        ids = ["@".join(address_in_row(row)) for row in rows if name in _read_own_settings(row)]
        if entries := [ApiWriteOperation(each, User(settings={name: None})) for each in ids]:
            records.store_write(context, WriteRequest(UserStore, entries))
        count, after = count + len(ids), f"{column_text(rows[-1]['username'])}@{column_text(rows[-1]['domain'])}"
    return ResetCount(changed=count)


def _read_users_with(domain: str, setting: str, after: str, connection: Connection) -> Sequence[RowMapping]:
    condition = user_queries.match_own_setting(connection, [setting])
    return user_queries.read_next_users(connection, domain, condition, after, MAX_RECORDS_PER_BATCH_REQUEST)


def _read_own_settings(row: RowMapping) -> dict[str, Any]:
    return decode_settings(settings_text(row.get("settings")))
