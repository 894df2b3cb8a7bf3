"""Commands that bridge and transfer call legs: the OpenSIPS `b2b_*` commands."""

from __future__ import annotations

import secrets
from contextlib import suppress
from typing import Any, Final, NamedTuple

from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding import layout
from proxy.dialog.encoding.decoded import DialogRecord
from proxy.dialog.feature_state.bridge import STEP_TRANSFEREE_NOT_YET_CALLED, CallPartyReference, TransferState
from proxy.dialog.feature_state.bridged import mark_party_as_having_left, store_transfer_state
from proxy.dialog.feature_state.topology_hiding import is_dialog_in_b2bua_mode
from proxy.dialog.states import DialogEvent, EndReason
from proxy.dialog.tracker import DialogTracker
from proxy.errors import BadMessage, CorruptRecord
from proxy.features.b2bua.refer import make_server_initiated_transfer
from proxy.sip.message import parse
from proxy.sip.uri import parse_uri
from workers.control.commands.command import (
    NOT_FOUND,
    SERVICE_UNAVAILABLE,
    CommandError,
    bytes_to_json_safe_str,
)
from workers.control.commands.declaration import Scope, command
from workers.control.commands.dialog_base import DialogCommandBase
from workers.runtime.internal_messages import InternalMessage, send_to_worker_owning_call

_BAD_REQUEST_ERROR_CODE: Final = 400
_CONFLICT_ERROR_CODE: Final = 409
_BRIDGE_COMMAND_NAME, _CLICK_TO_DIAL_COMMAND_NAME = b"b2b_bridge", b"b2b_trigger_scenario"
SESSION_NOT_FOUND_MESSAGE: Final = "B2B session not found"
SESSION_STATE_BRIDGING, SESSION_STATE_BRIDGED = 3, 4  # OpenSIPS session states
_LEG_STATE_CONFIRMED: Final = 1  # OpenSIPS leg state
LEG_TYPE_SERVER, LEG_TYPE_CLIENT = (0, 1)  # OpenSIPS leg types: the party is the caller, or the callee


class B2bSessionParty(NamedTuple):
    """One party of a B2BUA session: the caller or callee of a dialog, with that dialog's record."""

    call_party: CallPartyReference
    dialog_record: DialogRecord

    @property
    def dialog_id(self) -> str:
        """The party's dialog id as commands accept it: callid;from-tag;to-tag."""
        call_id, caller = self.call_party.dialog_key.split(b"\0")[:2]
        return bytes_to_json_safe_str(b";".join([call_id, caller, self.call_party.callee_tag]))


class ClickToDialParty(NamedTuple):
    """A party to be called in a click-to-dial call, with its URI and the caller name to display."""

    uri: bytes
    display_name: bytes  # caller name shown to this party

    def build_from_header(self, caller: bytes) -> bytes:
        """Return the From header value, without a tag, for the INVITE that is sent to this party.

        It consists of the URI `caller` and this object's `display_name`.
        """
        return b'"%b" <%b>' % (self.display_name, caller) if self.display_name else b"<%b>" % caller


class B2bCommands(DialogCommandBase):
    """Management commands that start, bridge, list and end B2B sessions."""

    @command(
        changes=True,
        scope=Scope.ACTIVE_NODE,
        parameters={
            "dialog_id": "The call's dialog ID, db_id or Call-ID, or callid;from-tag;to-tag of one leg.",
            "new_uri": "The SIP URI of the transfer target.",
            "flag": "0 transfers the caller, and 1 the callee.",
            "prov_media_uri": "The SIP URI of a media server that plays to the transferee while the target rings.",
        },
    )
    def b2b_bridge(self, dialog_id: str, new_uri: str, flag: int | None = None, prov_media_uri: str = "") -> str:
        """Transfer the caller of a call, or with flag=1 the callee, to `new_uri`.

        The call continues until the transfer target answers; then the replaced party gets a BYE.
        With prov_media_uri, the transferee is connected to that media server while the target
        rings.
        """
        target = _validate_target_uri(new_uri)
        if flag not in (None, 0, 1):
            raise CommandError(NOT_FOUND, "Invalid 'flag' parameter")
        media_uri = _validate_target_uri(prov_media_uri) if prov_media_uri else b""
        dialog = self._find_session(dialog_id)
        session_parties = self._connected_parties(dialog)
        if not session_parties:
            raise CommandError(_CONFLICT_ERROR_CODE, "The call is not established yet")
        if any(party.dialog_record.transfer_state for party in session_parties):
            raise CommandError(_CONFLICT_ERROR_CODE, "A transfer of this call is already in progress")
        session_party = session_parties[0 if flag else 1]
        if (
            flag is None
            and ";" in dialog_id
            and session_parties[0].call_party.dialog_key != session_parties[1].call_party.dialog_key
        ):
            session_party = next(party for party in session_parties if party.call_party.dialog_key == dialog.key)
        self._start_transfer(session_party.call_party, target, media_uri)
        return "OK"

    @command(
        changes=True,
        scope=Scope.ACTIVE_NODE,
        secret="context",
        parameters={
            "scenario_id": 'A name, which is stored in the dialog variable "scenario".',
            "entity1": "The party to call first, as ID,URI or ID,URI,DISPLAY-NAME.",
            "entity2": "The party to connect it to, in the same form.",
            "context": "Dialog variables, each as name=value.",
        },
    )
    def b2b_trigger_scenario(
        self, scenario_id: str, entity1: str, entity2: str, context: list[str] | None = None
    ) -> str:
        """Call `entity1` and connect it to `entity2` (click-to-dial).

        Each entity is ID,URI or ID,URI,DISPLAY-NAME, for example: call alice,sip:alice@example.com
        bob,sip:bob@example.com. `context` sets dialog variables, as name=value.
        """
        first, second = (parse_click_to_dial_party("entity1", entity1), parse_click_to_dial_party("entity2", entity2))
        variables = {b"scenario": scenario_id.encode()}
        for item in context or []:
            name, equals_sign, value = item.partition("=")
            if not equals_sign or not name:
                raise CommandError(_BAD_REQUEST_ERROR_CODE, "Bad format for context value")
            variables[name.encode()] = value.encode()
        self._originate_call(first, second, variables)
        return "OK"

    @command(
        changes=False,
        fields={
            "id": "The number of the session's first dialog.",
            "key": "For a session, its dialog ID; for a leg, callid;from-tag;to-tag.",
            "state": "For a session, 3 during a transfer and 4 otherwise; for a leg, always 1.",
            "lifetime": "When the call reaches its maximum duration, as a Unix time.",
            "scenario": "The scenario_id of b2b_trigger_scenario.",
            "SERVERS": "The legs whose party is the caller.",
            "CLIENTS": "The legs whose party is the callee.",
            "BRIDGE_ENTITIES": "Both legs, the older one first.",
            "index": "The position of the leg in BRIDGE_ENTITIES.",
            "no": "The same as index.",
            "type": "0 if the party is the caller of its leg, and 1 if it is the callee.",
            "peer": "The key of the other leg.",
            "from_uri": "The leg's From URI.",
            "to_uri": "The leg's To URI.",
            "db_flag": "Always 0.",
            "disconnected": "Always 0.",
        },
    )
    def b2b_list(self) -> dict[str, Any]:
        """List the B2BUA sessions: bridged calls, calls being transferred, and `b2bua()` calls.

        `b2bua()` corresponds to OpenSIPS' "top hiding" scenario.
        """
        sessions: dict[bytes, dict[str, Any]] = {}
        for dialog in self._iter_dialogs():
            if not (is_dialog_in_b2bua_mode(dialog) or dialog.bridge_state or dialog.transfer_state):
                continue
            with suppress(CorruptRecord):
                session_parties = self._connected_parties(dialog)
                if session_parties:
                    sessions[session_parties[0].call_party.dialog_key] = _format_session(session_parties)
        return {"Tuples": list(sessions.values())}

    @command(
        changes=True,
        scope=Scope.ACTIVE_NODE,
        is_for_support=True,
        parameters={"key": "The key of a session or of a leg, as b2b_list shows it."},
    )
    def b2b_terminate_call(self, key: str) -> str:
        """End a call and the call that is bridged to it by sending BYE on all legs."""
        self._terminate_dialog(self._find_session(key), b"")
        return "OK"

    # -- Internals ----------------------------------------------------------------------------

    def _find_session(self, name: str) -> Dialog:
        """Return the live dialog identified by `name`, which is a dialog ID or the
        callid;from-tag;to-tag of either leg.
        """
        call_id, *tags = name.encode().split(b";")
        if len(tags) != 2:
            session = self._find_dialog(name)
        else:
            party = self._require_dialog_tracker().find_party_by_tags(call_id, tags[1], tags[0])
            session = None if party is None else party.dialog
        if session is None or not session.is_live:
            raise CommandError(NOT_FOUND, SESSION_NOT_FOUND_MESSAGE)
        return session

    def _connected_parties(self, dialog: Dialog) -> list[B2bSessionParty]:
        """Return the two parties that are talking to each other in a call, or [] if the call is not established.

        Normally these are the dialog's caller and callee. If the dialog is bridged to a second
        dialog, there is one party from each, and the party from the older dialog comes first.
        """
        record, bridge = dialog.record(), dialog.bridge
        if bridge is None:
            tag = next((leg.tag for leg in record.callees if leg.is_confirmed), None)
            if tag is None:
                return []
            caller = CallPartyReference(dialog.key, dialog.did, tag, True)
            return [B2bSessionParty(caller, record), B2bSessionParty(caller.opposite_party, record)]
        partner = bridge.bridged_call_reference
        partner_dialog = None if partner is None else self._require_dialog_tracker().get_dialog(partner.dialog_key)
        if partner is None or partner_dialog is None or not partner_dialog.is_live:
            return []
        call_party = CallPartyReference(dialog.key, dialog.did, bridge.callee_tag, not bridge.has_caller_left)
        session_parties = [
            B2bSessionParty(call_party, record),
            B2bSessionParty(partner.opposite_party, partner_dialog.record()),
        ]
        return sorted(
            session_parties,
            key=lambda party: (party.dialog_record.created_ms, party.dialog_record.dialog_id_serial_number),
        )

    def _start_transfer(self, replaced_party: CallPartyReference, target: bytes, media_uri: bytes) -> None:
        """Start a transfer that replaces `replaced_party` with a new call to the URI `target`.

        If `media_uri` is not empty, the remaining party is connected to that media server while the
        target rings. The transfer is only stored in the dialog record here, and the worker that
        owns the call is notified to carry it out. A lost notification is repeated by `timekeeper`,
        the process that watches call timeouts.
        """
        dialog, now = (
            self._require_dialog_tracker().get_dialog(replaced_party.dialog_key),
            self._require_dialog_tracker().store.wall,
        )
        transfer = make_server_initiated_transfer(
            replaced_party, target, secrets.token_hex(8).encode(), _BRIDGE_COMMAND_NAME
        )
        transfer.moh_uri, transfer.needs_transferee_offer = (
            media_uri,
            int(self._process_context.config.dialog.renegotiate),
        )

        def store_transfer(record: Dialog) -> bool:
            if record.transfer_state or record.flags & layout.FLAG_END_REQUESTED:
                return False
            store_transfer_state(record, transfer)
            record.next_check_at = now
            return True

        if dialog is None or not dialog.is_live or not dialog.update(store_transfer):
            raise CommandError(_CONFLICT_ERROR_CODE, "The call is ending, or a transfer is already in progress")
        send_to_worker_owning_call(
            self._process_context, dialog.call_id, InternalMessage.DIALOG_TIMER_EXPIRED, dialog.key
        )

    def _originate_call(self, first: ClickToDialParty, second: ClickToDialParty, variables: dict[bytes, bytes]) -> None:
        """Start a click-to-dial call, which calls `first` and then connects it to `second`.

        This only creates the dialog record, with the dialog variables `variables`, and notifies a
        worker, which sends the INVITE.
        """
        tokens = secrets.token_hex(8).encode(), secrets.token_hex(8).encode()
        renegotiate = self._process_context.config.dialog.renegotiate
        dialog = create_click_to_dial_dialog(
            self._require_dialog_tracker(), first, second, variables, tokens, renegotiate
        )
        if dialog is None:
            raise CommandError(SERVICE_UNAVAILABLE, "The dialog table is full, or the context variables are too large")
        send_to_worker_owning_call(
            self._process_context, dialog.call_id, InternalMessage.DIALOG_TIMER_EXPIRED, dialog.key
        )


def create_click_to_dial_dialog(
    tracker: DialogTracker,
    first_party: ClickToDialParty,
    second_party: ClickToDialParty,
    variables: dict[bytes, bytes],
    tokens: tuple[bytes, bytes],
    renegotiate: bool = False,
) -> Dialog | None:
    """Create the dialog record for a click-to-dial call, in which a worker will call `first_party`
    and connect it to `second_party`.

    Return None if the dialog table is full or the variables do not fit into the record.

    Args:
        variables: The dialog variables to set.
        tokens: Two random strings, which identify the call to `first_party` and the call to
            `second_party`.
        renegotiate: If True, the SDP offer comes from `first_party`, and `second_party` answers it.
    """
    invite = _build_first_invite(first_party, second_party, tokens[0])
    dialog = tracker.create(parse(invite), b"", layout.FLAG_HAS_BRIDGE_STATE)
    if dialog is None:
        return None
    end = CallPartyReference(dialog.key, dialog.did, b"", True)
    transfer_state = make_server_initiated_transfer(
        end, second_party.uri, tokens[1], _CLICK_TO_DIAL_COMMAND_NAME, second_party.build_from_header(first_party.uri)
    )
    transfer_state.has_transferor_left = 1
    initial_state = TransferState(
        STEP_TRANSFEREE_NOT_YET_CALLED,
        invite,
        suppress_notify=1,
        control_command=_CLICK_TO_DIAL_COMMAND_NAME,
        follow_up_transfer=transfer_state.encode(),
    )
    initial_state.needs_transferee_offer = int(renegotiate)

    def store_transfer(record: Dialog) -> bool:
        mark_party_as_having_left(record, end)
        store_transfer_state(record, initial_state)
        record.next_check_at = tracker.store.wall
        return True

    if all(dialog.set_variable(*item) for item in variables.items()) and dialog.update(store_transfer):
        return dialog
    dialog.end(DialogEvent.INVITE_ABANDONED, EndReason.FAILED, 0)
    return None


def parse_click_to_dial_party(parameter: str, value: str) -> ClickToDialParty:
    """Parse one party of a click-to-dial command, written as ID,URI or ID,URI,DISPLAY-NAME as in
    OpenSIPS. `parameter` is the name of the command parameter, for error messages.
    """
    name, _, rest = value.partition(",")
    uri, _, display_name = rest.partition(",")
    if not name.strip():
        raise CommandError(_BAD_REQUEST_ERROR_CODE, f"Missing ID for {parameter}")
    if not uri.strip():
        raise CommandError(_BAD_REQUEST_ERROR_CODE, f"Missing destination URI for {parameter}")
    if not display_name.isprintable() or set(display_name) & set('"\\'):
        raise CommandError(_BAD_REQUEST_ERROR_CODE, f"Bad format for {parameter}")
    return ClickToDialParty(_validate_target_uri(uri.strip()), display_name.strip().encode())


def _build_first_invite(first: ClickToDialParty, second: ClickToDialParty, token: bytes) -> bytes:
    """Build the INVITE that starts a click-to-dial call.

    It goes to the party `first`, and its From header has the URI of the party `second`. `token` is
    a random string from which the Call-ID, the From tag and the Via branch are made.
    """
    lines = [
        b"INVITE %b SIP/2.0" % first.uri,
        b"Via: SIP/2.0/UDP invalid;branch=z9hG4bK%b" % token,
        b"Max-Forwards: 70",
        b"From: %b;tag=%b" % (first.build_from_header(second.uri), token),
        b"To: <%b>" % first.uri,
        b"Call-ID: %b@b2b" % token,
        b"CSeq: 1 INVITE",
        b"Contact: <%b>" % second.uri,
        b"Content-Length: 0",
        b"\r\n",
    ]
    return b"\r\n".join(lines)


def _validate_target_uri(value: str) -> bytes:
    """Validate a Request-URI for an INVITE and return it, or raise CommandError."""
    try:
        uri = parse_uri(value.encode())
    except BadMessage:
        uri = None
    if uri is None or not uri.is_sip or uri.headers or uri.param(b"method"):
        hint = "Use the form sip:NUMBER@DOMAIN."
        raise CommandError(NOT_FOUND, "Invalid uri for the new destination", hint)
    return uri.raw


def _format_session(parties: list[B2bSessionParty]) -> dict[str, Any]:
    """Format one session for the output of `b2b_list`."""
    first = parties[0].dialog_record
    formatted = [_format_session_party(index, party, parties[1 - index]) for index, party in enumerate(parties)]
    return {
        "id": first.dialog_id_serial_number,
        "key": first.did,
        "state": SESSION_STATE_BRIDGING
        if any(party.dialog_record.transfer_state for party in parties)
        else SESSION_STATE_BRIDGED,
        "lifetime": first.timeout_at,
        "db_flag": 0,
        "scenario": bytes_to_json_safe_str(first.variables.get(b"scenario", b"")),
        "SERVERS": [item for item in formatted if item["type"] == LEG_TYPE_SERVER],
        "CLIENTS": [item for item in formatted if item["type"] == LEG_TYPE_CLIENT],
        "BRIDGE_ENTITIES": formatted,
    }


def _format_session_party(index: int, party: B2bSessionParty, peer: B2bSessionParty) -> dict[str, Any]:
    """Format one party of a B2BUA session for the output of `b2b_list`.

    `index` is the party's position in the session, and `peer` is the party that it is connected to.
    """
    return {
        "index": index,
        "key": party.dialog_id,
        "disconnected": 0,
        "state": _LEG_STATE_CONFIRMED,
        "no": index,
        "type": LEG_TYPE_SERVER if party.call_party.is_caller else LEG_TYPE_CLIENT,
        "peer": peer.dialog_id,
        "to_uri": bytes_to_json_safe_str(party.dialog_record.to_uri),
        "from_uri": bytes_to_json_safe_str(party.dialog_record.from_uri),
    }
