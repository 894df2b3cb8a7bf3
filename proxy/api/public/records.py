"""Stored data as a policy sees it: dialogs, tables, SQL rows, translations and events."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Any, Literal, NamedTuple, TypeVar, overload

from proxy.api.public.values import Uri, decode_text, encode_text
from proxy.core.proxy_request import ProxyRequest
from proxy.dialog.dialog import Dialog as InternalDialog
from proxy.dialog.states import DialogState
from proxy.dialog.view import DialogView
from proxy.dialog.view import Party as InternalParty
from proxy.features.recording.operations import set_paused
from proxy.script_tables.table import ScriptTable
from proxy.sip.headers import split_commas

DefaultValueT = TypeVar("DefaultValueT")
_MAX_CALL_TIMEOUT_S = 315_360_000
_DIALOG_STATE_NAMES: dict[DialogState, Literal["trying", "early", "answered", "confirmed", "terminated"]] = {
    DialogState.UNCONFIRMED: "trying",
    DialogState.EARLY: "early",
    DialogState.CONFIRMED_NA: "answered",
    DialogState.CONFIRMED: "confirmed",
    DialogState.DELETED: "terminated",
}


@dataclass(frozen=True, slots=True)
class Party:
    """What a tracked call has stored about its caller or its callee.

    Attributes:
        tag: The party's From or To tag.
        contact: The URI in its latest Contact, which is the remote target of RFC 3261 §12.
        route_set: The Route values from this server to the party.
        cseq: The last CSeq number that it has sent; 0 if there is none.
        address: The "host:port" from which the INVITE came, or to which it went. Parameters such as
            ";transport=tcp" may follow.
        socket: The listener that faces the party, in the same form.

    Example:
        if request.dialog:
            request.log("call", caller_address=request.dialog.caller_party.address)
    """

    tag: str
    contact: str
    route_set: list[str]
    cseq: int
    address: str
    socket: str


def _to_public_party(party: InternalParty) -> Party:
    return Party(
        tag=decode_text(party.tag),
        contact=decode_text(party.contact),
        route_set=[decode_text(route) for route in split_commas(party.route_set)],
        cseq=party.cseq,
        address=decode_text(party.address),
        socket=decode_text(party.socket),
    )


class Dialog:
    """A tracked call. Its variables are replicated, and can appear in the CDR.

    Example:
        if request.dialog:
            request.dialog.set_variable("tariff", "flat")
    """

    __slots__ = ("_dialog", "_request")

    def __init__(self, dialog: InternalDialog, request: ProxyRequest) -> None:
        self._dialog, self._request = dialog, request

    @property
    def id(self) -> str:
        """The dialog ID, as in Record-Route and in `sipherd ctl dlg_list`."""
        return decode_text(self._dialog.did)

    @property
    def call_id(self) -> str:
        """The Call-ID."""
        return decode_text(self._dialog.call_id)

    @property
    def state(self) -> Literal["trying", "early", "answered", "confirmed", "terminated"]:
        """The state: "trying", "early", "answered" (no ACK yet), "confirmed" or "terminated"."""
        return _DIALOG_STATE_NAMES[DialogState(self._dialog.state)]

    @property
    def caller(self) -> str:
        """The From URI of the initial INVITE."""
        return decode_text(self._dialog.from_uri)

    @property
    def callee(self) -> str:
        """The To URI of the initial INVITE."""
        return decode_text(self._dialog.to_uri)

    @property
    def caller_party(self) -> Party:
        """The caller's tag, Contact, route set and addresses."""
        callee = self._find_callee()
        if callee is None:
            return replace(_to_public_party(self._dialog.caller), cseq=self._dialog.invite_cseq)
        return _to_public_party(callee.other)

    @property
    def callee_party(self) -> Party | None:
        """The callee that sends or receives this in-dialog request, or else the one that has answered; else None."""
        callee = self._find_callee()
        return None if callee is None else _to_public_party(callee)

    def _find_callee(self) -> InternalParty | None:
        dialog = self._dialog
        if dialog.has_leg():
            return dialog.recipient() if dialog.from_caller else dialog.sender()
        return next((callee for callee in dialog.callees if callee.answered_at_ms), None)

    @property
    def account(self) -> str:
        """The authenticated caller as "user@domain"; "" if the caller has not authenticated."""
        return decode_text(self._dialog.account)

    @property
    def sharing_tag(self) -> str:
        """The call's sharing tag; "" if it has none."""
        return decode_text(self._dialog.sharing_tag)

    @property
    def started_at(self) -> float:
        """The time of the initial INVITE, in seconds since the Unix epoch."""
        return self._dialog.created_ms / 1_000

    @property
    def answered_at(self) -> float | None:
        """The time of the answer, in seconds since the Unix epoch; None if there is none yet."""
        return self._dialog.answered_ms / 1_000 or None

    @property
    def ended_at(self) -> float | None:
        """The time at which the call ended, in seconds since the Unix epoch; None while it lasts."""
        return self._dialog.ended_ms / 1_000 or None

    @property
    def timeout(self) -> int:
        """The call's maximum duration in seconds, counted from the answer."""
        return self._dialog.lifetime_s

    @property
    def profiles(self) -> list[tuple[str, str]]:
        """The name and value of each dialog profile (a named group of calls, used for limits) in
        which this call is counted.
        """
        return [(decode_text(name), decode_text(value)) for name, value in self._dialog.profiles()]

    @property
    def variables(self) -> dict[str, str]:
        """A copy of all variables that the policy has stored in the dialog, by name."""
        return {decode_text(name): decode_text(value) for name, value in self._dialog.record().variables.items()}

    def variable(self, name: str) -> str | None:
        """Return the value of a variable that the policy has stored in the dialog, or None if it is not set.

        Example:
            tariff = request.dialog.variable("tariff")
        """
        value = self._dialog.variable(encode_text(name))
        return None if value is None else decode_text(value)

    def set_variable(self, name: str, value: str | Uri | None) -> bool:
        """Set a dialog variable, or remove it if `value` is None.

        Returns:
            False if the value does not fit or the dialog is gone.

        Example:
            request.dialog.set_variable("carrier", result.gateway.name)
        """
        encoded = None if value is None else encode_text(value)
        return self._dialog.set_variable(encode_text(name), encoded)

    def set_timeout(self, seconds: int) -> bool:
        """End the call `seconds` from now or, if it is not answered yet, `seconds` after it is answered.

        Returns:
            False if the call has already ended.

        Raises:
            ValueError: `seconds` is less than 1, or more than 10 years.

        Example:
            request.dialog.set_timeout(balance // price_per_second)
        """
        if not 1 <= seconds <= _MAX_CALL_TIMEOUT_S:
            raise ValueError(f"a call's timeout must be 1 to {_MAX_CALL_TIMEOUT_S} s, not {seconds}")
        now = self._dialog.store.wall
        return bool(self._dialog.update(_set_dialog_lifetime, seconds, now))

    async def pause_recording(self) -> bool:
        """Pause the call's SIPREC recording, for example while a card number is given.

        Returns:
            True once the media relay sends the recorder no more audio. False if the call is not recorded, or the
            relay has not confirmed that within two seconds; the server then keeps trying.

        Example:
            paused = await request.dialog.pause_recording()
        """
        return await set_paused(self._request, self._dialog, True)

    async def resume_recording(self) -> bool:
        """Resume a paused recording.

        Returns:
            True once the media relay sends a recorder audio again. False if the call is not recorded, or that has
            not happened within two seconds; the server then keeps trying.

        Example:
            await request.dialog.resume_recording()
        """
        return await set_paused(self._request, self._dialog, False)


def _set_dialog_lifetime(record: DialogView, seconds: int, now: int) -> bool:
    if record.state == DialogState.DELETED:
        return False
    record.lifetime_s = seconds
    if record.answered_ms:
        record.timeout_at = now + seconds
        record.lifetime_s = max(record.timeout_at - record.answered_ms // 1_000, 1)
        record.next_check_at = min(record.next_check_at, record.timeout_at)
    return True


class Table:
    """A key-value table that all workers and nodes share, declared by `[tables.NAME]`.

    Keys are str. Values are str of up to 1,024 bytes, or int. Entries survive a restart.

    Example:
        if request.table("calls_today").increment(user.aor) > 50:
            request.reply(403, "Daily limit reached")
    """

    __slots__ = ("_table",)

    def __init__(self, table: ScriptTable) -> None:
        self._table = table

    @overload
    def get(self, key: str | Uri) -> str | int | None: ...
    @overload
    def get(self, key: str | Uri, default: DefaultValueT) -> str | int | DefaultValueT: ...
    def get(self, key: str | Uri, default: Any = None) -> Any:
        """Return the value of `key`, or `default` if it is absent or has expired.

        Example:
            forward_to = request.table("forwarding").get(request.uri.user)
        """
        value = self._table.get(encode_text(key))
        return default if value is None else _decode_table_value(value)

    def set(self, key: str | Uri, value: str | int, seconds: float | None = None) -> bool:
        """Store a value. `seconds` overrides the table's lifetime; 0 never expires.

        Returns:
            False if the write was dropped. That happens only in a cache, or for an emergency call.

        Raises:
            TableError: The table is full, or another worker kept it locked for 20 ms.
            ValueError: The value is too large.

        Example:
            request.table("last_caller").set(request.uri.user, request.from_uri.user, seconds=600)
        """
        return self._table.set(encode_text(key), value, seconds)

    def setdefault(self, key: str | Uri, value: str | int, seconds: float | None = None) -> str | int:
        """Return the value of `key`, after storing `value` if it was absent, in one atomic step.

        Raises:
            TableError: The table is full or locked.
            ValueError: The value is too large.

        Example:
            host = request.table("rooms").setdefault(request.uri.user, "192.0.2.21")
        """
        return _decode_table_value(self._table.setdefault(encode_text(key), value, seconds))

    def increment(self, key: str | Uri, by: int = 1, seconds: float | None = None) -> int:
        """Add to a counter atomically and return its new value.

        Each node keeps its own share of the count. Only `seconds` restarts this share's lifetime.

        Raises:
            TableError: The table is full or locked.

        Example:
            calls = request.table("calls_today").increment(user.aor)
        """
        return self._table.increment(encode_text(key), by, seconds)

    def remove(self, key: str | Uri) -> bool:
        """Remove a key; return True if it had a value.

        Example:
            request.table("forwarding").remove(user.name)
        """
        return self._table.remove(encode_text(key))

    def __contains__(self, key: str | Uri) -> bool:
        return self.get(key) is not None


def _decode_table_value(value: bytes | int) -> str | int:
    return decode_text(value) if isinstance(value, bytes) else value


@dataclass(frozen=True, slots=True)
class SqlResult:
    """The result of `sql_query`.

    Attributes:
        rows: One dict per row, by column name. Values are str, int, float, Decimal, bytes for
            binary columns, or None for NULL. Dates and times are str.
        failure: Why the query failed; "" if it succeeded.

    Example:
        result = await request.sql_query("SELECT credit FROM accounts WHERE name = :n", n=user.name)
        if result.ok and result.first.get("credit", 0) > 0:
            await request.relay_to("carriers")
    """

    rows: list[dict[str, Any]] = field(default_factory=list)
    failure: str = ""

    @property
    def ok(self) -> bool:
        """True if the query succeeded, even if it found no rows."""
        return not self.failure

    @property
    def first(self) -> dict[str, Any]:
        """The first row, or an empty dict if there is none."""
        return self.rows[0] if self.rows else {}


class Translation(NamedTuple):
    """The result of translating a phone number with the `dialplan` table: the new number and the
    matching rule's attributes.

    Attributes:
        number: The number after the matching rule was applied.
        attrs: The rule's `attrs` column.

    Example:
        if translation := request.translate(request.uri.user):
            request.change_uri(user=translation.number)
    """

    number: str
    attrs: str


@dataclass(frozen=True, slots=True)
class Event:
    """An event for an `on_event` handler. It has the same content as a webhook event.

    Attributes:
        type: The event's name, such as "call_ended".
        time: When it happened, in seconds since the Unix epoch.
        node: The ID of the node that reports it.
        data: The fields of this type of event, which docs/webhook.md lists.

    Example:
        @sipherd.on_event("gateway_down")
        async def alert(server: sipherd.Server, event: sipherd.Event) -> None:
            server.log("carrier lost", level="warning", gateway=event.data["gateway"])
    """

    type: str
    time: float
    node: int
    data: dict[str, Any]
