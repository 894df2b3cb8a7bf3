"""Lists the calls that are ringing or in progress."""

from __future__ import annotations

from collections.abc import Iterator
from heapq import nlargest
from typing import TYPE_CHECKING, NamedTuple

from proxy.dialog.billing.account import extract_user_at_host
from proxy.dialog.billing.call_detail import decode_utf8_for_json
from proxy.dialog.encoding.layout import FLAG_RECORDER_LEG
from proxy.dialog.encoding.optional_fields import CALLED_USER_FIELD, EMERGENCY_FIELD
from proxy.dialog.view import DialogView
from proxy.shm.batch_scan import iter_batches

if TYPE_CHECKING:
    from workers.runtime.child import ChildProcessContext


class LiveCall(NamedTuple):
    """A call that has not ended. The times are Unix times in seconds."""

    dialog_id: str  # for `dlg_end_dlg`
    call_id: str
    caller: str  # the authenticated user, or else user@host of From
    callee: str  # the local user for whom the call is, or else user@host of To
    accounts: frozenset[str]  # the local users to whom the call belongs
    started_at: int
    answered_at: int  # 0 while it rings
    gateway: str  # empty unless the callee is behind one
    is_emergency: bool
    is_withheld: bool = False  # only the caller's own tenant may see `caller`


def list_live_calls(
    process_context: ChildProcessContext, account: str = "", limit: int = 50
) -> tuple[list[LiveCall], int]:
    """Return the newest calls of a user's AoR or a tenant's domain, and their total number. "" selects all calls."""
    views = [call for call in _iter_calls(process_context) if call.mentions(account.encode())]
    if account:
        views = [x for x in views if any(account in (y, y.rpartition("@")[2]) for y in _describe_call(x).accounts)]
    newest = nlargest(limit, views, key=lambda call: call.created_ms)
    return [*map(_describe_call, newest)], len(views)


def find_live_call(process_context: ChildProcessContext, call_id: str) -> LiveCall | None:
    """Return the call with a Call-ID, or None."""
    return next((_describe_call(x) for x in _iter_calls(process_context) if x.call_id == call_id.encode()), None)


def _iter_calls(process_context: ChildProcessContext) -> Iterator[DialogView]:
    table = process_context.tables.dialogs
    for batch in () if table is None else iter_batches(table.scan, 1_000):
        views = (DialogView(key, record) for key, record in batch)
        yield from (call for call in views if call.is_live and not call.has_flag(FLAG_RECORDER_LEG))


def _describe_call(call: DialogView) -> LiveCall:
    callee = call.get(CALLED_USER_FIELD)
    return LiveCall(
        decode_utf8_for_json(call.did),
        decode_utf8_for_json(call.call_id),
        decode_utf8_for_json(call.account or extract_user_at_host(call.from_uri)),
        decode_utf8_for_json(callee or extract_user_at_host(call.to_uri)),
        frozenset(map(decode_utf8_for_json, filter(None, (call.account, callee, call.forwarded_by)))),
        call.created_ms // 1_000,
        call.answered_ms // 1_000,
        "" if callee else decode_utf8_for_json(call.gateways_tried.rpartition(b" ")[2]),
        call.get(EMERGENCY_FIELD),
    )
