"""The local users to whom a call belongs.

Each comes from a digest, a binding or the policy's choice of a user. From and To prove nothing, and neither does
`transferred_by`, which is the REFER's From if its sender is unknown.
"""

from __future__ import annotations

import cython
import orjson

from proxy.dialog.billing.account import read_caller_account
from proxy.dialog.encoding.fields import read_optional_field_value
from proxy.dialog.encoding.header import has_flag, read_created_ms, read_state
from proxy.dialog.encoding.layout import FLAG_CALLER_ANONYMOUS, FLAG_END_REQUESTED, FLAG_RECORDER_LEG
from proxy.dialog.encoding.optional_fields import (
    CALLED_USER_FIELD,
    CALLEES_FIELD,
    FORWARDED_BY_FIELD,
    FORWARDS_FIELD,
    INVOICE_NUMBERS_FIELD,
    TRANSFEROR_FIELD,
    WITHHELD_FIELD,
)
from proxy.dialog.states import DialogState
from proxy.dialog.view import DialogView
from proxy.shm.named_values import decode_pairs

if not cython.compiled:
    from proxy.sip.grammar import contains_text

MAX_CALLEES = 8
_STATE_DELETED = int(DialogState.DELETED)


def add_callee(call: DialogView, aor: bytes) -> bool:
    """List a user to whom the call is addressed, and return False if nothing changes. This is for `Dialog.update`."""
    stored = call.get_optional_field(CALLEES_FIELD)
    if not stored:
        return call.put_optional_field(CALLEES_FIELD, aor)
    callees = stored.split(b"\n")
    is_new = aor not in callees and len(callees) < MAX_CALLEES
    return is_new and call.put_optional_field(CALLEES_FIELD, stored + b"\n" + aor)


def list_callees(record: bytes) -> list[bytes]:
    """Return the users who were called, beginning with the one whom the call was for."""
    stored = read_optional_field_value(record, CALLEES_FIELD)
    callees: list[bytes] = []
    if contains_text(stored, b"\n"):
        callees = stored.split(b"\n")
    else:
        _append_if_new(callees, stored)
    forwards = read_optional_field_value(record, FORWARDS_FIELD)
    if forwards:
        for _, entry in decode_pairs(forwards):
            _append_if_new(callees, _read_forwarding_user(entry))
    _append_if_new(callees, read_optional_field_value(record, CALLED_USER_FIELD))
    return callees


def list_transferors(record: bytes) -> list[bytes]:
    """Return a call's transferor, and the last user to forward or transfer it."""
    users: list[bytes] = []
    _append_if_new(users, read_optional_field_value(record, TRANSFEROR_FIELD))
    _append_if_new(users, read_optional_field_value(record, FORWARDED_BY_FIELD))
    return users


def is_caller_withheld(record: bytes) -> bool:
    """Return True if only the caller's own tenant may see the caller's identity."""
    if has_flag(record, FLAG_CALLER_ANONYMOUS) or read_optional_field_value(record, WITHHELD_FIELD):
        return True
    numbers = read_optional_field_value(record, INVOICE_NUMBERS_FIELD)
    return len(numbers) > 0 and numbers[len(numbers) - 1] == 0 and numbers.count(b"\0") > 1


def read_parties(call: DialogView) -> tuple[list[bytes], list[bytes], bool]:
    """Return the results of `list_callees`, `list_transferors` and `is_caller_withheld`."""
    record = call.encoded_record
    return list_callees(record), list_transferors(record), is_caller_withheld(record)


def select_live_calls(rows: list[tuple[bytes, bytes]], account: bytes) -> list[tuple[int, bytes, bytes]]:
    """Return the start in ms, key and record of those rows of the dialog table that are an account's live calls.

    `account` is user@domain, @domain for a tenant, or empty for all calls. A call that an operator has ended is not
    live, even if its worker has yet to send the BYEs.
    """
    calls = []
    for key, record in rows:
        is_live = read_state(record) != _STATE_DELETED and not has_flag(record, FLAG_RECORDER_LEG | FLAG_END_REQUESTED)
        if is_live and (not account or (contains_text(record, account) and _belongs_to(record, account))):
            calls.append((read_created_ms(record), key, record))
    return calls


def _belongs_to(record: bytes, account: bytes) -> bool:
    if _is_user_of(read_caller_account(record), account):
        return True
    for user in list_callees(record) + list_transferors(record):  # noqa: SIM110 - Cython allows no generator here
        if _is_user_of(user, account):
            return True
    return False


def _is_user_of(user: bytes, account: bytes) -> bool:
    return user.endswith(account) if account.startswith(b"@") else user == account


def _append_if_new(users: list[bytes], user: bytes) -> None:
    if user and user not in users:
        users.append(user)


def _read_forwarding_user(entry: bytes) -> bytes:
    try:
        user: bytes = orjson.loads(entry)["user"].encode()
    except (AttributeError, LookupError, TypeError, ValueError):  # a cluster peer may have sent invalid data
        return b""
    return user
