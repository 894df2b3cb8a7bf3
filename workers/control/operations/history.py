"""The history of a user, a tenant or any other subject, and the change log."""

from __future__ import annotations

from typing import Annotated, Any

from pydantic import Field

from workers.control.activity.events import list_account_events
from workers.control.commands.command import bytes_to_json_safe_str
from workers.control.commands.history import HistoryCommands
from workers.control.operations import access, records
from workers.control.operations.context import OperationContext
from workers.control.operations.events import Event, describe_event
from workers.control.operations.parameters import DEFAULT_PAGE_SIZE, Account, Cursor, Domain, PageSize, SearchText, User
from workers.control.operations.results import Result
from workers.provisioning import change_log
from workers.provisioning.problems import make_invalid_value_error
from workers.provisioning.resources import API_RESOURCES_BY_NAME


class EventPage(Result):
    """Events, the newest first."""

    items: list[Event]
    next: str | None = None
    begins_ms: int
    """The Unix time of the oldest event that the node still has; 0 if it has none."""


class SubjectHistory(EventPage):
    """The events of an outside number, an IP address, a gateway or a node."""

    subject: str
    """The name under which they were found."""
    candidates: list[str]
    """The numbers that match, if there are several."""


class FieldChange(Result):
    """One changed field. A value of null is none."""

    field: str
    old: Any = None
    new: Any = None
    secret: bool = False
    """True if the values are not recorded."""


class Change(Result):
    """An entry of the change log; see docs/audit.md."""

    at_ms: int
    operator: str
    interface: str
    source: str
    action: str
    kind: str
    id: str
    tenant: str
    fields: list[FieldChange]


class ChangePage(Result):
    """Changes, the newest first."""

    items: list[Change]
    next: str | None


def list_user_history(
    context: OperationContext, user: User, after: Cursor = "", limit: PageSize = DEFAULT_PAGE_SIZE
) -> EventPage:
    """List a user's calls and registrations. Those of an earlier user with the same name are left out."""
    record = records.read_record(context, "users", user)
    return _list_events(context, record["id"], record["created_at"], after, limit)


def list_tenant_history(
    context: OperationContext, domain: Domain, after: Cursor = "", limit: PageSize = DEFAULT_PAGE_SIZE
) -> EventPage:
    """List the calls and registrations of all users of a tenant."""
    access.require_visible(context.operator, domain.lower())
    return _list_events(context, domain.lower(), 0, after, limit)


def _list_events(context: OperationContext, account: str, since_ms: int, after: str, limit: int) -> EventPage:
    try:
        events, cursor = list_account_events(context.process, account, since_ms, after, limit)
    except ValueError:
        raise make_invalid_value_error(("after",), "must be the value of `next` from the previous page") from None
    history = HistoryCommands(context.process).open_event_history()
    events.sort(key=lambda event: event.last_occurrence_ms, reverse=True)  # a repeated event is stored at its first
    subject = account.encode() if "@" in account else b""
    items = [describe_event(history, event, subject, context.operator.tenant) for event in events]
    return EventPage(items=items, next=cursor, begins_ms=history.oldest_event_ms())


def search_history(context: OperationContext, q: SearchText, limit: PageSize = DEFAULT_PAGE_SIZE) -> SubjectHistory:
    """List the events of any number, address of record, IP address, gateway or node, whether or not a user has it."""
    access.require_all_tenants(context.operator)
    return _list_subject_events(context, q, HistoryCommands(context.process).resolve_search_term(q), limit)


def search_history_literally(context: OperationContext, q: str, limit: int) -> SubjectHistory:
    """List the events of a text as it is written, without the slow search for numbers that end with it."""
    access.require_all_tenants(context.operator)
    return _list_subject_events(context, q, [], limit)


def _list_subject_events(context: OperationContext, q: str, names: list[bytes], limit: int) -> SubjectHistory:
    commands = HistoryCommands(context.process)
    history = commands.open_event_history()
    subject = names[0] if len(names) == 1 else q.strip().encode()
    events = commands.find_events(history, subject, limit) if subject else {}
    return SubjectHistory(
        items=[describe_event(history, event, term, "") for event, term in events.items()],
        begins_ms=history.oldest_event_ms(),
        subject=bytes_to_json_safe_str(subject),
        candidates=[*map(bytes_to_json_safe_str, names[:limit])] if len(names) > 1 else [],
    )


def list_changes(
    context: OperationContext,
    account: Account = "",
    tenant: Annotated[Account, Field(description="Only the changes of this tenant and its users.")] = "",
    kind: Annotated[Account, Field(description="Such as `user`. With `gateway`, `account` is a gateway's name.")] = "",
    after: Cursor = "",
    limit: PageSize = DEFAULT_PAGE_SIZE,
) -> ChangePage:
    """List who has changed which field from what to what. An earlier user with the same name is left out."""
    access.require_visible(context.operator, tenant.lower() or context.operator.tenant)
    since_ms, tenant = 0, context.operator.tenant or tenant.lower()
    if "@" in account and (user := records.find_record(context, API_RESOURCES_BY_NAME["users"], account)):
        account, since_ms = user["id"], user["created_at"]
    page = context.read(
        lambda connection: change_log.list_changes(
            connection, account=account, tenant=tenant, kind=kind, since_ms=since_ms, after=after, limit=limit
        )
    )
    hidden = {"source": ""} if context.operator.tenant else {}  # the addresses of the provider's staff
    return ChangePage(items=[Change.model_validate(item | hidden) for item in page.items], next=page.next)
