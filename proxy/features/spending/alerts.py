"""The spending alerts. They are in the replicated table `spent`, so each is raised once in a cluster.

An alert lasts for a day. Its account is listed in one of a few slots, so that no reader scans the table.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final, NamedTuple
from zlib import crc32

import orjson

from proxy.core.context import WorkerContext
from proxy.dialog.billing.call_detail import decode_utf8_for_json
from proxy.dialog.billing.charge import Charge
from proxy.dialog.billing.rate import format_amount
from proxy.dialog.legs.nat import host_of
from proxy.dialog.view import DialogView
from proxy.errors import TableError
from proxy.features.policy_tools.services import PolicyServices
from proxy.features.spending.slices import Slice
from proxy.features.spending.totals import SPENDING_TABLE
from proxy.script_tables.table import ScriptTable
from proxy.shm.history import EventKind, HistoryEvent

CAP_REACHED: Final = "cap_reached"
UNUSUAL_SPENDING: Final = "unusual_spending"
UNUSUAL_DESTINATIONS: Final = "unusual_destinations"
MAX_LISTED_ALERTS: Final = 256
_ALERT_S: Final = 86_400
_INCIDENT_S: Final = 3_600  # a cap that is reached this soon after an unusual start is no news
_MAX_TEXT_LENGTH: Final = 120


class Alert(NamedTuple):
    """An alert about a user, or about a tenant, whose account is its domain."""

    account: str
    reason: str
    source: str  # the IP address from which the call came
    number: str
    text: str  # follows the account in a sentence
    raised_at: int

    def describe(self) -> str:
        """Return the alert as a sentence without a full stop."""
        return f"{self.account} {self.text}, with a call from {self.source} to {self.number}"


def report_reached_cap(worker: WorkerContext, call: DialogView, charge: Charge, refused: Slice) -> None:
    """Raise the alert for a cap that has rejected or ended a call. A cap of 0 is meant to do that."""
    if refused.reached_cap:
        text = f"has reached its spending cap of {format_amount(refused.reached_cap)}"
        raise_alert(worker, call, charge, refused.capped_account, CAP_REACHED, text)


def raise_alert(
    worker: WorkerContext, call: DialogView, charge: Charge, account: bytes, reason: str, text: str
) -> None:
    """Store an alert, log it and send its event, unless the account already has one that says as much."""
    table = worker.features[PolicyServices].tables[SPENDING_TABLE]
    cap_key, unusual_key = _make_keys(account)
    key = cap_key if reason == CAP_REACHED else unusual_key
    if table.get(cap_key) is not None or table.get(key) is not None:
        return
    earlier = _read_alert(table, account, unusual_key)
    is_same_incident = earlier is not None and worker.wall - earlier.raised_at < _INCIDENT_S
    source = earlier.source if earlier and is_same_incident else decode_utf8_for_json(host_of(call.source))
    number = decode_utf8_for_json(charge.number)[:_MAX_TEXT_LENGTH]
    alert = Alert(decode_utf8_for_json(account), reason, source, number, text[:_MAX_TEXT_LENGTH], worker.wall)
    encoded = orjson.dumps([*alert[1:], call.did.decode()])  # the dialog ID shows which worker was first
    try:
        if table.setdefault(key, encoded, _ALERT_S) != encoded:
            return
    except TableError:  # every call would repeat the alert, and the full table has its own warning
        return
    with suppress(TableError):
        _list_account(table, account)
    worker.log.warning("spending alert", account=account, reason=reason, source=source, number=number)
    if not is_same_incident:
        worker.log.add_to_event_history(_make_event(alert, call, worker.wall_ms))


def find_alert(table: ScriptTable, account: bytes) -> Alert | None:
    """Return an account's current alert, or None."""
    return next(filter(None, (_read_alert(table, account, key) for key in _make_keys(account))), None)


def list_alerts(table: ScriptTable) -> list[Alert]:
    """Return the current alerts, the oldest first."""
    accounts = {table.get(_make_slot_key(slot)) for slot in range(MAX_LISTED_ALERTS)}
    alerts = [find_alert(table, account) for account in accounts if isinstance(account, bytes)]
    return sorted(filter(None, alerts), key=lambda alert: (alert.raised_at, alert.account))


def dismiss_alert(table: ScriptTable, account: bytes) -> None:
    """Remove an account's alert. Raise TableError."""
    slot_keys = [_make_slot_key(slot) for slot in range(MAX_LISTED_ALERTS)]
    for key in (*_make_keys(account), *(key for key in slot_keys if table.get(key) == account)):
        table.remove(key)


def _make_keys(account: bytes) -> tuple[bytes, bytes]:
    return b"alert cap " + account, b"alert unusual " + account


def _make_slot_key(slot: int) -> bytes:
    return b"alert slot %d" % slot


def _list_account(table: ScriptTable, account: bytes) -> None:
    for step in range(MAX_LISTED_ALERTS):
        key = _make_slot_key((crc32(account) + step) % MAX_LISTED_ALERTS)
        if table.setdefault(key, account, _ALERT_S) == account:
            table.set(key, account, _ALERT_S)  # an earlier alert's slot would expire too soon
            return


def _read_alert(table: ScriptTable, account: bytes, key: bytes) -> Alert | None:
    stored = table.get(key)
    if not isinstance(stored, bytes):
        return None
    try:
        reason, source, number, text, raised_at = orjson.loads(stored)[:5]
        return Alert(decode_utf8_for_json(account), str(reason), str(source), str(number), str(text), int(raised_at))
    except (KeyError, TypeError, ValueError):  # a policy or an operator has written the key
        return None


def _make_event(alert: Alert, call: DialogView, wall_ms: int) -> HistoryEvent:
    return HistoryEvent(
        EventKind.SPENDING_ALERT,
        wall_ms,
        alert.account.encode(),
        source=alert.source.encode(),
        call_id=call.call_id,
        phrase=alert.reason.encode(),
        number=alert.number.encode(),
        details=alert.describe().encode(),
    )
