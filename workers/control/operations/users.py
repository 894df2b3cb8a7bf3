"""A customer's present state: what would happen to a call, and the phones, numbers, settings and spending behind it."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime
from functools import cache
from typing import Any, Final

from sqlalchemy import Connection

from proxy.api.public.callee_state import CalleeState
from proxy.features.auth.directory_records import is_public_number
from proxy.limits.causes import CAUSES
from proxy.shm.history import EventKind
from workers.control.activity.events import list_account_events
from workers.control.number_matching import list_other_notations
from workers.control.operations import access, records
from workers.control.operations.calls import ActiveCalls, list_calls
from workers.control.operations.context import OperationContext
from workers.control.operations.parameters import User
from workers.control.operations.phones import Phone, PhoneReader
from workers.control.operations.results import Result
from workers.control.operations.settings import Setting, describe_settings, load_settings
from workers.control.operations.spending import Spending, read_spending
from workers.control.operations.tenants import read_tenant_record
from workers.provisioning.erasure import describe_remains
from workers.provisioning.public_numbers import find_number_owner
from workers.provisioning.store import ChangedRecords, RecordJson
from workers.provisioning.user_stores import UserStore
from workers.runtime.phone_states import PHONE_STATE_LABELS, PHONE_STATE_OFFLINE
from workers.storage.aliases import UserAddress, aliases_of
from workers.system.clocks import wall_ms
from workers.tables.history_files import open_history

MAX_NUMBERS: Final = 200
_MAX_CALLS: Final = 20
_EVENTS_CHECKED: Final = 30  # for the last attempt to register
_REGISTRATION_NOTES: Final[dict[int, str]] = {
    EventKind.EXPIRED: "The last registration has expired, so the phone is probably switched off or has no network.",
    EventKind.UNREGISTERED: "The last registration was ended by the phone, or by a change of the account.",
}


class UserState(Result):
    """What the console's page of a customer shows."""

    user: dict[str, Any]
    tenant_name: str
    incoming_calls: str
    """What happens to a call to this user now, and why, in one sentence."""
    notes: list[str]
    """What else keeps calls from the user, or the user from calling."""
    presented_number: str
    numbers: list[str]
    """The first 200 aliases, as NUMBER@DOMAIN."""
    number_count: int
    phones: list[Phone]
    settings: list[Setting]
    spending: Spending | None
    calls: ActiveCalls


def get_user_state(context: OperationContext, user: User) -> UserState:
    """Show what happens to a call to a user now, with the phones, numbers, settings, spending and calls."""
    record = records.read_record(context, "users", user)
    tenant = read_tenant_record(context, record["domain"])
    address, reader = (record["username"], record["domain"]), PhoneReader(context)
    aliases = context.read(lambda connection: aliases_of(connection, address), "dbaliases")
    phones = reader.read([address, *aliases[:MAX_NUMBERS]])
    settings = describe_settings(context, tenant["settings"], record["settings"])
    values = {each.name: each.value for each in settings}
    spending = read_spending(context, record["id"], values.get("daily_cents"))
    sentence = context.read(lambda each: _CalleeReader(context, each, reader, tenant).describe_call(record, phones))
    return UserState(
        user=record,
        tenant_name=tenant["name"],
        incoming_calls=sentence,
        notes=[
            *_list_phone_notes(context, record, phones, values),
            *_list_call_notes(context, record, values, spending),
        ],
        presented_number=record["number"] or tenant["number"],
        numbers=["@".join(each) for each in aliases[:MAX_NUMBERS]],
        number_count=len(aliases),
        phones=phones,
        settings=settings,
        spending=spending if access.may_see_spending(context.operator) else None,
        calls=list_calls(context, record["id"], _MAX_CALLS),
    )


def remove_user(context: OperationContext, user: str, erases: bool) -> list[str]:
    """Remove a user. With `erases`, erase the history too, and return sentences about what remains until when."""
    if erases:
        access.require_selling(context.operator, "the history")
    records.delete_record(context, "users", user, erases)
    if erases and context.operator.tenant:  # the sentences name the server's files
        return ["The provider keeps the user's CDRs, backups and logs for its own retention periods."]
    return describe_remains(context.config, wall_ms()) if erases else []


class _CalleeReader:
    """Collects what the policy's model of settings needs to describe a call to a user."""

    def __init__(
        self, context: OperationContext, connection: Connection, phones: PhoneReader, tenant: RecordJson
    ) -> None:
        self._context, self._connection, self._phones, self._tenant = context, connection, phones, tenant
        self._schema = context.resources.settings_schema
        self._find_user = cache(self._read_user)

    def describe_call(self, record: RecordJson, phones: list[Phone]) -> str:
        """Return the policy's own sentence, or else one that says only what the server knows."""
        callee = self._build_state(record, phones)
        if describe := getattr(callee.settings, "describe_incoming_call", None):
            return str(describe(callee))
        if callee.is_suspended:
            return "No phone rings, because the customer is suspended."
        if not callee.phone_count:
            return "No phone rings, because none is registered."
        count = f"{callee.phone_count} phones" if callee.phone_count > 1 else "the phone"
        return f"Calls can ring {count}; your policy decides whether they do."

    def _read_user(self, name: str) -> CalleeState | None:
        owner = find_number_owner(self._connection, [name], self._tenant["id"])
        record = UserStore(self._connection, self._context.config, ChangedRecords()).get(owner) if owner else None
        if record is None:
            return None
        address: UserAddress = record["username"], record["domain"]
        aliases = aliases_of(self._connection, address)[:MAX_NUMBERS]
        return self._build_state(record, self._phones.read([address, *aliases]))

    def _build_state(self, record: RecordJson, phones: list[Phone]) -> CalleeState:
        schema = self._schema
        loaded = None if schema is None else load_settings(schema, record["settings"], record["inherited_settings"])
        is_suspended = record["suspended"] or record["tenant_suspended"]
        reachable = [each for each in phones if each.state != PHONE_STATE_LABELS[PHONE_STATE_OFFLINE]]
        return CalleeState(
            name=record["username"],
            domain=record["domain"],
            number=record["number"] or self._tenant["number"],
            settings=loaded and loaded.settings,
            inherited=frozenset(loaded.inherited_values if loaded else ()),
            is_suspended=is_suspended,
            is_pbx=record["pbx"],
            phone_count=0 if is_suspended else len(reachable) + len(record["contacts"]),
            gateway_sets=frozenset(self._context.config.gateways),
            now=datetime.now(UTC),
            find_user=self._find_user,
        )


def _list_phone_notes(
    context: OperationContext, record: RecordJson, phones: list[Phone], settings: dict[str, Any]
) -> Iterator[str]:
    """Yield why a user who should have a phone has none that can ring."""
    if record["suspended"] or record["tenant_suspended"]:
        who = "The customer" if record["suspended"] else "The whole tenant"
        yield f"{who} is suspended, and can make only emergency calls."
    elif phones and all(each.state == PHONE_STATE_LABELS[PHONE_STATE_OFFLINE] for each in phones):
        yield "The phone has registered, but has stopped responding. Check its power and its network."
    elif not (phones or record["contacts"] or settings.get("members")):
        yield _explain_missing_registration(context, record)
    if not is_public_number(record["number"]) and not settings.get("members") and "members" in settings:
        yield "The customer has no public number, so outside callers can reach it only through a group or a forward."


def _explain_missing_registration(context: OperationContext, record: RecordJson) -> str:
    if not record["algorithms"]:
        return "The customer has no password, so no phone can register."
    events, _ = list_account_events(context.process, record["id"], record["created_at"], "", _EVENTS_CHECKED)
    for event in events:
        if event.kind in _REGISTRATION_NOTES:
            return _REGISTRATION_NOTES[event.kind]
        if not event.call_id and (cause := CAUSES.get(event.cause)):
            return f"The phone's last attempt to register has failed: {cause.text}. {cause.remedy}".strip()
    history = open_history(context.config)
    for aor in list_other_notations(record["id"].encode()):
        for event in history.search(aor, _EVENTS_CHECKED):
            if not event.call_id and event.user == aor and event.last_occurrence_ms >= record["created_at"]:
                name = aor.decode().partition("@")[0]
                return f"A phone tries to register as {name}. Change its user name to {record['username']}."
    return "No phone has tried to register recently. Check the server, the user name and the domain in the phone."


def _list_call_notes(
    context: OperationContext, record: RecordJson, settings: dict[str, Any], spending: Spending | None
) -> Iterator[str]:
    yield from () if spending is None else spending.list_notes(context.operator)
    shared = read_spending(context, record["domain"], settings.get("tenant_daily_cents"))
    if shared is not None and shared.cap is not None and (shared.is_capped or shared.alert):
        yield "The tenant has used up its spending cap, or has a spending alert."
    if settings.get("reject_anonymous"):
        yield "Callers who withhold their number are rejected."
    if blocked := settings.get("blocked_callers"):
        yield f"Blocked callers are rejected: {', '.join(map(str, blocked))}."
