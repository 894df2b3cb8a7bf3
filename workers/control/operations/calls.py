"""Calls in progress, and what is known about one call: its events, route, cost, quality and SIP messages."""

from __future__ import annotations

from contextlib import suppress
from heapq import nlargest
from http import HTTPStatus
from operator import itemgetter
from typing import Any, Final, NamedTuple

import orjson
from pydantic import Field

from proxy.dialog.billing.account import extract_user_at_host
from proxy.errors import ShmError
from proxy.shm.history import EventKind, HistoryEvent
from proxy.tracing.message_store import TracedMessageStore
from workers.control.activity import live_calls
from workers.control.activity.events import list_accounts, list_call_events
from workers.control.activity.messages import read_call_messages
from workers.control.activity.pcap import build_pcap
from workers.control.call_text import list_failed_attempts
from workers.control.commands.command import bytes_to_json_safe_str
from workers.control.commands.history import HistoryCommands
from workers.control.operations import access
from workers.control.operations.context import OperationContext
from workers.control.operations.events import Event, describe_event, read_json_list, restrict_to_tenant, show_party
from workers.control.operations.parameters import DEFAULT_PAGE_SIZE, Account, CallId, PageSize
from workers.control.operations.results import Download, Result
from workers.provisioning.problems import ApiProblem
from workers.tables.runtime_dir import TRACED_MESSAGES_FILE

_MAX_TRACED_CALLS: Final = 20
_MAX_FOUND_CALLS: Final = 20
_MAX_PROFILE_VALUES: Final = 10  # of each profile


class ProfileValue(NamedTuple):
    """A value of a dialog profile, with the number of its calls."""

    profile: str
    value: str
    calls: int


class ActiveCall(Result):
    """A call that is ringing or in progress. Its times are Unix times."""

    call_id: str
    caller: str
    callee: str
    started_at: int
    answered_at: int = 0
    """0 while it rings."""
    carrier: str = ""
    is_emergency: bool = False


class ActiveCalls(Result):
    """The newest calls in progress."""

    items: list[ActiveCall]
    total: int


class RouteStep(Result):
    """One place to which a call was sent."""

    target: str
    result: str
    is_failure: bool = False


class SipMessage(Result):
    """A stored SIP message, without credentials."""

    at_us: int
    source: str
    destination: str
    text: str


class Call(Result):
    """What this node knows about a call."""

    call_id: str
    caller: str
    callee: str
    accounts: list[str]
    """The users to whom the call belongs."""
    active: ActiveCall | None
    events: list[Event]
    route: list[RouteStep] = Field(default_factory=list)
    duration_ms: int = 0
    cost: str = ""
    billed_to: str = ""
    sent_number: str = ""
    """The called number as the carrier has got it."""
    source: str = ""
    quality: dict[str, Any] = Field(default_factory=dict)
    """The CDR's field `media`."""
    messages: list[SipMessage]
    """Those of a trace, or the decisive ones of a failed call. An account with a tenant gets none."""


def list_calls(context: OperationContext, account: Account = "", limit: PageSize = DEFAULT_PAGE_SIZE) -> ActiveCalls:
    """List the calls in progress: all, or those of a user or a tenant."""
    account = account or context.operator.tenant
    access.require_visible(context.operator, account)
    calls, total = live_calls.list_live_calls(context.process, account, limit)
    return ActiveCalls(items=[_describe_active_call(context, each) for each in calls], total=total)


def find_calls(context: OperationContext, text: str) -> ActiveCalls:
    """Return the newest calls in progress of an outside number or an IP address. Older ones are not counted."""
    access.require_all_tenants(context.operator)
    calls = live_calls.search_live_calls(context.process, text, _MAX_FOUND_CALLS)
    return ActiveCalls(items=[_describe_active_call(context, each) for each in calls], total=len(calls))


def list_traced_calls(context: OperationContext) -> list[ActiveCall]:
    """Return the newest calls that a trace has captured."""
    access.require_all_tenants(context.operator)
    try:
        store = TracedMessageStore.open_shared(str(context.config.node.runtime_dir / TRACED_MESSAGES_FILE))
    except (ShmError, OSError):  # nothing has been traced
        return []
    return [
        ActiveCall(
            call_id=bytes_to_json_safe_str(traced.call_id),
            caller=bytes_to_json_safe_str(extract_user_at_host(invite.from_uri)),
            callee=bytes_to_json_safe_str(extract_user_at_host(invite.to_uri)),
            started_at=traced.timestamp_us // 1_000_000,
        )
        for traced, invite in store.initial_invites()[:_MAX_TRACED_CALLS]
    ]


def list_busiest_profile_values(context: OperationContext) -> list[ProfileValue]:
    """Return the values of each dialog profile that have the most calls."""
    access.require_all_tenants(context.operator)
    names = [each["name"] for each in context.show("list_all_profiles").get("Profiles", ())]
    return [
        ProfileValue(name, each["value"], each["count"])
        for name in names
        for each in nlargest(_MAX_PROFILE_VALUES, context.show("profile_get_values", name), itemgetter("count"))
    ]


def has_call(context: OperationContext, call_id: str) -> bool:
    """Return True if the operator may see a call with this Call-ID."""
    is_traced = not context.operator.tenant and read_call_messages(context.process, call_id)
    return bool(is_traced or _find_events(context, call_id) or _find_live_call(context, call_id))


def get_call(context: OperationContext, id: CallId) -> Call:
    """Show what has happened to a call, with its route, cost, quality and SIP messages."""
    tenant = context.operator.tenant
    events, live = _find_events(context, id), _find_live_call(context, id)
    messages = [] if tenant else read_call_messages(context.process, id)
    dialog = live if live or events else _find_ending_call(context, id)
    if not (events or dialog or messages):
        raise _make_unknown_call_error(context)
    history = HistoryCommands(context.process).open_event_history()
    known = None if dialog is None else _describe_active_call(context, dialog)
    latest = next((each for each in events if each.kind == EventKind.CALL), events[0] if events else None)
    facts: dict[str, Any] = {"caller": known.caller if known else "", "callee": known.callee if known else ""}
    accounts = {*(dialog.accounts if dialog else ())}.union(*map(list_accounts, events))
    return Call(
        call_id=id,
        accounts=sorted(each for each in accounts if access.may_see(context.operator, each)),
        active=known if live else None,
        events=[describe_event(history, each, b"", tenant) for each in events],
        messages=[
            SipMessage(
                at_us=each.timestamp_us,
                source=bytes_to_json_safe_str(each.source),
                destination=bytes_to_json_safe_str(each.destination),
                text=bytes_to_json_safe_str(each.data),
            )
            for each in messages
        ],
        **facts | ({} if latest is None else _list_facts(restrict_to_tenant(latest, tenant) if tenant else latest)),
    )


def get_pcap(context: OperationContext, id: CallId) -> Download:
    """Download a call's stored SIP messages, for Wireshark or sngrep."""
    access.require_all_tenants(context.operator)
    if not (messages := read_call_messages(context.process, id)):
        raise ApiProblem(HTTPStatus.NOT_FOUND, "This node has no messages of that call.")
    return Download(f"call-{id}.pcap", build_pcap(messages))


def end_call(context: OperationContext, id: CallId) -> None:
    """End a call with BYE or CANCEL. Only an account that may change the server can end an emergency call."""
    access.require_customer_changes(context.operator)
    if (call := _find_live_call(context, id)) is None:
        raise ApiProblem(HTTPStatus.NOT_FOUND, "The call has already ended.")
    if call.is_emergency and not context.operator.may_change_server:
        raise ApiProblem(HTTPStatus.FORBIDDEN, "This is an emergency call, which only an administrator may end.")
    context.run("dlg_end_dlg", dialog_id=call.dialog_id)


def _make_unknown_call_error(context: OperationContext) -> ApiProblem:
    hours = context.config.control.history_hours
    return ApiProblem(HTTPStatus.NOT_FOUND, f"This node knows no such call. Its history covers {hours} hours.")


def _is_visible(context: OperationContext, accounts: set[str] | frozenset[str]) -> bool:
    return not context.operator.tenant or any(access.may_see(context.operator, each) for each in accounts)


def _find_events(context: OperationContext, call_id: str) -> list[HistoryEvent]:
    """Return the visible events. A sender chooses the Call-ID, so each event is checked by itself."""
    return [x for x in list_call_events(context.process, call_id) if _is_visible(context, list_accounts(x))]


def _find_live_call(context: OperationContext, call_id: str) -> live_calls.LiveCall | None:
    call = live_calls.find_live_call(context.process, call_id)
    return call if call is not None and _is_visible(context, call.accounts) else None


def _find_ending_call(context: OperationContext, call_id: str) -> live_calls.LiveCall | None:
    call = live_calls.find_ending_call(context.process, call_id)
    return call if call is not None and _is_visible(context, call.accounts) else None


def _describe_active_call(context: OperationContext, call: live_calls.LiveCall) -> ActiveCall:
    caller, callee, carrier = call.caller, call.callee, call.gateway
    if tenant := context.operator.tenant:
        is_own = caller in call.accounts and access.may_see(context.operator, caller)
        caller = show_party(caller.encode(), tenant, call.is_withheld and not is_own).decode()
        callee, carrier = show_party(callee.encode(), tenant).decode(), ""
    return ActiveCall(
        call_id=call.call_id,
        caller=caller,
        callee=callee,
        started_at=call.started_at,
        answered_at=call.answered_at,
        carrier=carrier,
        is_emergency=call.is_emergency,
    )


def _list_facts(event: HistoryEvent) -> dict[str, Any]:
    texts = {
        "caller": event.caller_account or event.user,
        "callee": event.callee_aor,
        "cost": event.cost,
        "billed_to": event.billed_to,
        "sent_number": event.number,
        "source": event.source,
    }
    facts: dict[str, Any] = {name: bytes_to_json_safe_str(text) for name, text in texts.items()}
    with suppress(orjson.JSONDecodeError):
        quality = orjson.loads(event.media or b"{}")
        facts["quality"] = {x: quality[x] for x in ("caller", "callee") if x in quality}
    return facts | {"duration_ms": event.duration_ms, "route": _list_route(event)}


def _list_route(event: HistoryEvent) -> list[RouteStep]:
    """Return a call's forwards, its failed attempts, and who has answered or rejected it."""
    steps = [
        RouteStep(
            target=str(each.get("target", "")),
            result=f"forwarded by {each.get('user')} ({each.get('reason')})",
            is_failure="code" in each,
        )
        for each in read_json_list(event.forwards)
    ]
    attempts = list_failed_attempts(event)
    steps += [RouteStep(target=name, result=result, is_failure=True) for name, result in attempts]
    gateway = event.gateways.rpartition(b" ")[2]
    if event.code == 200:
        target = gateway if event.number or not attempts else b""
        name = bytes_to_json_safe_str(target or event.callee_account or event.callee_aor)
        steps.append(RouteStep(target=name, result="answered"))
    elif gateway and not attempts:
        result = f"{event.code} {bytes_to_json_safe_str(event.phrase)}".strip()
        steps.append(RouteStep(target=bytes_to_json_safe_str(gateway), result=result, is_failure=True))
    return steps
