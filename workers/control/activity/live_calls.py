"""Lists the calls that are ringing or in progress."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple

from proxy.dialog.billing.account import extract_user_at_host
from proxy.dialog.billing.call_accounts import read_parties, select_live_calls
from proxy.dialog.billing.call_detail import decode_utf8_for_json
from proxy.dialog.billing.ended_call import encode_call_event
from proxy.dialog.encoding.optional_fields import CALLED_USER_FIELD, EMERGENCY_FIELD
from proxy.dialog.view import DialogView
from proxy.shm.batch_scan import iter_batches
from proxy.shm.event_ring import normalize_search_term
from proxy.shm.history import HistoryEvent
from workers.control.activity.events import make_account_key

if TYPE_CHECKING:
    from workers.runtime.child import ChildProcessContext

_RECORDS_PER_BATCH: Final = 200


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
    account_key, total = make_account_key(account) if account else b"", 0
    newest: list[tuple[int, bytes, bytes]] = []
    for rows in _scan_dialogs(process_context):
        calls = select_live_calls(rows, account_key)
        total += len(calls)
        # Only the newest are kept, because the records of all calls would take many megabytes.
        newest += [call for call in calls if call[0] >= newest[limit - 1][0]] if len(newest) >= limit > 0 else calls
        newest.sort(reverse=True)
        del newest[limit:]
    return [_describe_call(DialogView(key, record)) for _, key, record in newest], total


def find_live_call(process_context: ChildProcessContext, call_id: str) -> LiveCall | None:
    """Return the call with a Call-ID, or None. Of several, as in a transfer, it is the oldest."""
    calls = select_live_calls(_find_rows(process_context, call_id), b"")
    return _describe_call(DialogView(*min(calls)[1:])) if calls else None


def search_live_calls(process_context: ChildProcessContext, text: str, limit: int) -> list[LiveCall]:
    """Return the newest calls of a number, an address of record, an IP address or a Call-ID."""
    term = text.strip().encode(errors="replace")
    part = normalize_search_term(term)
    rows = [row for batch in _scan_dialogs(process_context) for row in batch if part in row[0] or part in row[1]]
    calls = (DialogView(key, record) for _, key, record in sorted(select_live_calls(rows, b""), reverse=True))
    found = (call for call in calls if HistoryEvent.decode(encode_call_event(call, 0)).matches_search(term))
    return [*map(_describe_call, islice(found, limit))]


def find_ending_call(process_context: ChildProcessContext, call_id: str) -> LiveCall | None:
    """Return a call even if it has ended, or None. The history gets it only once its BYEs have their responses."""
    rows = _find_rows(process_context, call_id)
    return _describe_call(DialogView(*rows[0])) if rows else None


def _find_rows(process_context: ChildProcessContext, call_id: str) -> list[tuple[bytes, bytes]]:
    prefix = call_id.encode(errors="replace") + b"\0"
    return [row for batch in _scan_dialogs(process_context) for row in batch if row[0].startswith(prefix)]


def _scan_dialogs(process_context: ChildProcessContext) -> Iterator[list[tuple[bytes, bytes]]]:
    table = process_context.tables.dialogs
    return iter(()) if table is None else iter_batches(table.scan, _RECORDS_PER_BATCH)


def _describe_call(call: DialogView) -> LiveCall:
    callees, transferors, is_withheld = read_parties(call)
    gateway = b"" if call.get(CALLED_USER_FIELD) else call.gateways_tried.rpartition(b" ")[2]
    return LiveCall(
        decode_utf8_for_json(call.did),
        decode_utf8_for_json(call.call_id),
        decode_utf8_for_json(call.account or extract_user_at_host(call.from_uri)),
        decode_utf8_for_json(callees[0] if callees else extract_user_at_host(call.to_uri)),
        frozenset(decode_utf8_for_json(user) for user in (call.account, *callees, *transferors) if user),
        call.created_ms // 1_000,
        call.answered_ms // 1_000,
        decode_utf8_for_json(gateway),
        call.get(EMERGENCY_FIELD),
        is_withheld,
    )
