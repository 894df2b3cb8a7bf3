"""The reader of the dialog record: `DialogView` shows a call, and `Party` one side of it.

Both read the encoded record in place, and decode only the field that is asked for. Assigning to a field replaces the
view's copy of the record. A `Dialog` allows that only during `Dialog.update`, which then commits the copy.
"""

# ruff: noqa: UP044 - Cython cannot parse starred annotations

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TypeVar, TypeVarTuple, Unpack

import cython

from proxy.dialog.billing.account import read_caller_account
from proxy.dialog.encoding import layout, optional_fields
from proxy.dialog.encoding.decoded import DialogRecord, decode_dialog_record
from proxy.dialog.encoding.fields import copy_with_optional_field, read_optional_field_value
from proxy.dialog.encoding.header import count_legs, format_cdr_dialog_id, leg_offset_at, read_state
from proxy.dialog.encoding.layout import (
    FLAG_CALLER_IS_GATEWAY,
    FLAG_HAS_BRIDGE_STATE,
    FLAGS_OFFSET,
    FROM_URI_INDEX,
    LEG_FLAG_GATEWAY,
    LEG_FLAGS_OFFSET,
    LEG_TAG_INDEX,
    STATE_OFFSET,
    TO_URI_INDEX,
    VARIABLES_INDEX,
)
from proxy.dialog.encoding.optional_fields import TYPE_BY_FIELD, FieldName, Value
from proxy.dialog.encoding.record import (
    copy_with_added_leg,
    find_leg_offset,
    format_dialog_id,
    read_dialog_id,
    read_dialog_string,
    read_leg_field,
    replace_dialog_field,
    replace_leg_field,
)
from proxy.dialog.feature_state.bridge import Bridge, CallPartyReference, ParkingState, TransferState
from proxy.dialog.feature_state.trunk import Trunk
from proxy.dialog.legs.nat import host_of
from proxy.dialog.states import DialogState
from proxy.limits.bounds import MAX_DIALOG_VARIABLES_BYTES, MAX_ENCODED_DIALOG_VARIABLES_BYTES
from proxy.shm.named_values import decode_pairs, encode_pairs, find_value_by_name

if not cython.compiled:
    from proxy.shm.little_endian import get_u16, get_u32, get_u64, immutable_copy, mutable_copy
    from proxy.sip.grammar import find_byte, slice_bytes

if TYPE_CHECKING:
    from proxy.dialog.dialog import Dialog

Result = TypeVar("Result")
Arguments = TypeVarTuple("Arguments")

_AWAITING_ACK = int(DialogState.CONFIRMED_NA)
_CONFIRMED = int(DialogState.CONFIRMED)
_DELETED = int(DialogState.DELETED)


class _Number:
    """A descriptor for an integer field of a dialog record.

    In a `Party`, the offset is relative to that party's leg. The caller uses `caller_offset` instead, if given.
    """

    def __init__(self, size: int, offset: int, caller_offset: int = 0) -> None:
        self.size, self.offset, self.caller_offset = size, offset, caller_offset or offset

    def _locate(self, view: Any) -> int:
        if type(view) is not Party:
            return self.offset
        party = view
        leg = party.leg_offset()
        return leg if leg < 0 else leg + (self.caller_offset if party.is_caller else self.offset)

    def __get__(self, view: Any, owner: object) -> int:
        return _read_number(_call_of(view).encoded_record, self._locate(view), self.size)

    def __set__(self, view: Any, value: int) -> None:
        _write_number(_call_of(view), self._locate(view), self.size, value)


def _call_number(offset: int) -> _Number:
    return _Number(layout.HEADER_SIZE_BY_OFFSET[offset], offset)


def _leg_number(offset: int, caller_offset: int = 0) -> _Number:
    return _Number(layout.LEG_SIZE_BY_OFFSET[offset], offset, caller_offset)


class _Text:
    """A string of the call, among which are the caller's. A callee has its own at `callee_index` in its leg."""

    def __init__(self, index: int, callee_index: int = 0) -> None:
        self.index, self.callee_index = index, callee_index

    def __get__(self, view: Any, owner: object) -> bytes:
        return _read_text(_call_of(view).encoded_record, _own_leg_of(view), self.index, self.callee_index)

    def __set__(self, view: Any, value: bytes) -> None:
        call, leg = _call_of(view), _own_leg_of(view)
        if leg == 0:
            call.replace_record(replace_dialog_field(call.encoded_record, self.index, value))
        elif leg > 0:
            call.replace_record(replace_leg_field(call.encoded_record, leg, self.callee_index, value))


class _Optional:
    """A shorthand for `get` and `put` of an optional field of the type `BYTES`."""

    def __init__(self, name: bytes) -> None:
        self.name = name

    def __get__(self, view: Any, owner: object) -> bytes:
        return _call_of(view).get_optional_field(self.name)

    def __set__(self, view: Any, value: bytes) -> None:
        _call_of(view).put_optional_field(self.name, value)


def _call_of(view: Any) -> DialogView:
    if type(view) is Party:
        return cython.cast(Party, view).dialog  # type: ignore[no-any-return]
    if view is None:
        raise AttributeError("a field of the dialog record needs an instance")
    return cython.cast(DialogView, view)  # type: ignore[no-any-return]


def _own_leg_of(view: Any) -> int:
    """Return the offset of the leg with a view's strings; 0 if they are the call's, and -1 if the leg is gone."""
    if type(view) is not Party:
        return 0
    party = view
    return 0 if party.is_caller else party.leg_offset()


def _key_part(key: bytes, index: int) -> bytes:
    """Return the Call-ID (0) or the caller's tag (1) in a dialog key."""
    start = find_byte(key, 0, len(key), 0) + 1 if index else 0
    end = find_byte(key, start, len(key), 0)
    return slice_bytes(key, start, len(key) if end < 0 else end)


def _read_text(record: bytes, leg: int, index: int, callee_index: int) -> bytes:
    if leg == 0:
        return read_dialog_string(record, index)
    return read_leg_field(record, leg, callee_index) if leg > 0 else b""


def _read_number(p: bytes, offset: int, size: int) -> int:
    if offset < 0:
        return 0
    if size <= 2:
        return p[offset] if size == 1 else get_u16(p, offset)
    return get_u32(p, offset) if size == 4 else get_u64(p, offset)


def _write_number(call: DialogView, offset: int, size: int, value: int) -> None:
    if offset < 0 or value == _read_number(call.encoded_record, offset, size):
        return
    draft = mutable_copy(call.encoded_record)
    for index in range(offset, offset + size):
        draft[index] = value & 0xFF
        value >>= 8
    if value:
        raise OverflowError("the number does not fit its field in the dialog record")
    call.replace_record(immutable_copy(draft))


class DialogView:
    """One call in a well-formed record. layout.py and optional_fields.py declare the fields."""

    state = _call_number(STATE_OFFSET)
    flags = _call_number(FLAGS_OFFSET)
    size = _call_number(layout.RECORD_LENGTH_OFFSET)
    version = _call_number(layout.REPLICATION_VERSION_OFFSET)
    node = _call_number(layout.DIALOG_ID_NODE_OFFSET)
    dialog_id_epoch = _call_number(layout.DIALOG_ID_EPOCH_OFFSET)
    owner_node = _call_number(layout.OWNER_NODE_OFFSET)
    created_ms = _call_number(layout.CREATED_MS_OFFSET)
    answered_ms = _call_number(layout.ANSWERED_MS_OFFSET)
    ended_ms = _call_number(layout.ENDED_MS_OFFSET)
    timeout_at = _call_number(layout.TIMEOUT_AT_S_OFFSET)
    lifetime_s = _call_number(layout.LIFETIME_S_OFFSET)
    next_check_at = _call_number(layout.NEXT_TIMER_CHECK_AT_S_OFFSET)
    invite_cseq = _call_number(layout.INVITE_CSEQ_OFFSET)
    end_reason = _call_number(layout.END_REASON_OFFSET)
    end_code = _call_number(layout.END_STATUS_CODE_OFFSET)
    from_uri = _Text(FROM_URI_INDEX)
    to_uri = _Text(TO_URI_INDEX)
    mangled_from_uri = _Text(layout.REWRITTEN_FROM_URI_INDEX)
    mangled_to_uri = _Text(layout.REWRITTEN_TO_URI_INDEX)
    sharing_tag = _Text(layout.SHARING_TAG_INDEX)
    encoded_variables = _Text(VARIABLES_INDEX)
    source = _Text(layout.SOURCE_ADDRESS_INDEX)
    caller_account = _Optional(optional_fields.CALLER_ACCOUNT_FIELD)
    forwarded_by = _Optional(optional_fields.FORWARDED_BY_FIELD)
    transferred_by = _Optional(optional_fields.TRANSFERRED_BY_FIELD)
    answered_by_aor = _Optional(optional_fields.ANSWERED_BY_FIELD)
    gateways_tried = _Optional(optional_fields.GATEWAYS_TRIED_FIELD)
    outgoing_called_number = _Optional(optional_fields.CALLED_NUMBER_FIELD)
    rejection_phrase = _Optional(optional_fields.REJECTION_PHRASE_FIELD)
    remote_phones = _Optional(optional_fields.REMOTE_PHONES_FIELD)
    media_relay_state = _Optional(optional_fields.MEDIA_SESSION_FIELD)
    media_stats = _Optional(optional_fields.MEDIA_STATS_FIELD)
    media_move = _Optional(optional_fields.MEDIA_MOVE_FIELD)
    media_before_move = _Optional(optional_fields.MEDIA_BEFORE_MOVE_FIELD)
    media_summary = _Optional(optional_fields.MEDIA_SUMMARY_FIELD)
    callee_call_id = _Optional(optional_fields.CALLEE_CALL_ID_FIELD)
    session_timer_state = _Optional(optional_fields.SESSION_TIMERS_FIELD)
    bridge_state = _Optional(optional_fields.BRIDGE_FIELD)
    transfer_state = _Optional(optional_fields.TRANSFER_FIELD)
    parking_state = _Optional(optional_fields.PARKING_FIELD)
    bye_retries = _Optional(optional_fields.BYE_RETRIES_FIELD)
    last_seen = _Optional(optional_fields.LAST_SEEN_FIELD)

    def __init__(self, key: bytes, payload: bytes) -> None:
        self.key, self.encoded_record = key, payload
        self.did = format_dialog_id(payload)  # the dialog ID, as carried in Record-Route
        self.is_writable = True
        self.reload_count = 0

    def copy(self) -> DialogView:
        """Return a snapshot, which can be changed without effect on the table."""
        return DialogView(self.key, self.encoded_record)

    def record(self) -> DialogRecord:
        """Decode all fields, for a database row or a listing."""
        return decode_dialog_record(self.key, self.encoded_record)

    def replace_record(self, payload: bytes) -> None:
        """Replace this view's copy of the record with one in which the legs keep their positions."""
        if not self.is_writable:
            raise AttributeError("a dialog can be changed only in Dialog.update()")
        self.encoded_record = payload

    @property
    def is_live(self) -> bool:
        """True if the call has not ended."""
        return read_state(self.encoded_record) != _DELETED

    @property
    def call_id(self) -> bytes:
        """The Call-ID of the INVITE."""
        return _key_part(self.key, 0)

    @property
    def binary_id(self) -> bytes:
        """The 16-byte dialog ID under which profiles list the call."""
        return read_dialog_id(self.encoded_record)

    @property
    def unique_dialog_id(self) -> str:
        """The `did` of the call's CDR, which is never reused."""
        return format_cdr_dialog_id(self.encoded_record)

    @property
    def account(self) -> bytes:
        """The authenticated caller as user@domain; empty if there is none."""
        return read_caller_account(self.encoded_record)

    @property
    def bridge(self) -> Bridge | None:
        """Which party has left, and the call that is bridged in its place; None if no party has left."""
        return Bridge.decode(self.bridge_state) if self.bridge_state else None

    @property
    def transfer(self) -> TransferState | None:
        """A copy of the state of the transfer in progress, or None."""
        return TransferState.decode(self.transfer_state) if self.transfer_state else None

    @property
    def parking(self) -> ParkingState | None:
        """A copy of the state of a parked or retrieving call, or None."""
        return ParkingState.decode(self.parking_state) if self.parking_state else None

    def has_flag(self, flags: int) -> bool:
        """Return True if the call has any of these `FLAG_…` bits."""
        return get_u32(self.encoded_record, FLAGS_OFFSET) & flags != 0

    def has_bridge_state(self) -> bool:
        """Return True for a bridged, transferred or parked call."""
        return get_u32(self.encoded_record, FLAGS_OFFSET) & FLAG_HAS_BRIDGE_STATE != 0

    def get(self, field: FieldName[Value]) -> Value:
        """Return the value of an optional field; empty, 0 or False if it is absent."""
        return TYPE_BY_FIELD[field].decode(self.get_optional_field(field))  # type: ignore[no-any-return]

    def put(self, field: FieldName[Value], value: Value) -> bool:
        """Assign the value of an optional field. Return False if it already had this value."""
        return self.put_optional_field(field, TYPE_BY_FIELD[field].encode(value))

    def get_optional_field(self, name: bytes) -> bytes:
        """Return the stored bytes of an optional field; empty if it is absent."""
        return read_optional_field_value(self.encoded_record, name)

    def put_optional_field(self, name: bytes, value: bytes) -> bool:
        """Assign the stored bytes of an optional field; empty ones remove it. Return False if nothing changes."""
        before = self.encoded_record
        self.replace_record(copy_with_optional_field(before, name, value))
        return self.encoded_record is not before

    def put_entry(self, field: bytes, name: bytes, value: bytes) -> bool:
        """Assign one of the name-value pairs in an optional field. Return False if it already had this value."""
        entries = dict(decode_pairs(self.get_optional_field(field)))
        is_new = entries.get(name, b"") != value
        return is_new and self.put_optional_field(field, encode_pairs([*(entries | {name: value}).items()]))

    def get_entry(self, field: bytes, name: bytes) -> bytes:
        """Return what `put_entry` has stored; empty if nothing."""
        return find_value_by_name(self.get_optional_field(field), name) or b""

    def variable(self, name: bytes) -> bytes | None:
        """Return the value of a dialog variable, or None if it is not set."""
        return find_value_by_name(read_dialog_string(self.encoded_record, VARIABLES_INDEX), name)

    def put_variable(self, name: bytes, value: bytes | None) -> bool:
        """Assign a dialog variable, which None removes. Return False if it does not fit."""
        variables = dict(decode_pairs(read_dialog_string(self.encoded_record, VARIABLES_INDEX)))
        if value is None:
            variables.pop(name, None)
        else:
            variables[name] = value
        size = 0
        for each_name, each_value in variables.items():
            size += len(each_name) + len(each_value)
        if len(name) > 0xFF or size > MAX_DIALOG_VARIABLES_BYTES:
            return False
        encoded = encode_pairs(list(variables.items()))
        if len(encoded) > MAX_ENCODED_DIALOG_VARIABLES_BYTES:
            return False
        self.replace_record(replace_dialog_field(self.encoded_record, VARIABLES_INDEX, encoded))
        return True

    def profiles(self) -> list[tuple[bytes, bytes]]:
        """Return the (name, value) pairs of the profiles that the call belongs to."""
        return decode_pairs(read_dialog_string(self.encoded_record, layout.PROFILES_INDEX))

    def put_profiles(self, profiles: list[tuple[bytes, bytes]]) -> bool:
        """Assign the list of the call's profiles, but not their counts. Return False if it was the same."""
        before = self.encoded_record
        self.replace_record(replace_dialog_field(before, layout.PROFILES_INDEX, encode_pairs(profiles)))
        _write_number(self, layout.PROFILE_COUNT_OFFSET, 1, len(profiles))
        return self.encoded_record != before

    @property
    def caller(self) -> Party:
        """The caller, without a leg. For its CSeq numbers towards a callee, use that callee's `other`."""
        return self.party_at(-1, True)

    @property
    def callees(self) -> list[Party]:
        """The callees that have sent a To tag, oldest first."""
        return [self.party_at(leg_offset_at(index), False) for index in range(count_legs(self.encoded_record))]

    def find_party(self, callee_tag: bytes, is_caller: bool = False) -> Party | None:
        """Return the callee with this tag, or the caller on its leg; None if there is no such leg."""
        leg = find_leg_offset(self.encoded_record, callee_tag)
        return None if leg < 0 else self.party_at(leg, is_caller)

    def party(self, reference: CallPartyReference) -> Party:
        """Return the party that a reference into this call names, even if its leg is missing."""
        return self.party_at(find_leg_offset(self.encoded_record, reference.callee_tag), reference.is_caller)

    def add_callee(self, tag: bytes) -> Party:
        """Add an early leg and return its callee."""
        self.replace_record(
            copy_with_added_leg(
                self.encoded_record, DialogState.EARLY, self.invite_cseq, 0, tag, b"", b"", self.caller.socket, b"", b""
            )
        )
        return self.callees[-1]

    def has_gateway_at(self, leg: int, is_caller: bool) -> bool:
        """Return `Party.is_gateway` for a party of the leg at this offset."""
        p = self.encoded_record
        if is_caller:
            return get_u32(p, FLAGS_OFFSET) & FLAG_CALLER_IS_GATEWAY != 0
        return leg >= 0 and p[leg + LEG_FLAGS_OFFSET] & LEG_FLAG_GATEWAY != 0

    def party_at(self, leg: int, is_caller: bool) -> Party:
        """Return a party of the leg at this offset; -1 stands for a missing leg."""
        party = Party.__new__(Party)
        party.dialog = self  # type: ignore[assignment]
        party.is_caller, party._leg = is_caller, leg
        party._located_in, party._reload_count = self.encoded_record, self.reload_count
        return party


@cython.freelist(16)
@cython.no_gc
@cython.cclass
class Party:
    """The caller or the callee on one leg of a call. The fields of a missing leg read as empty and ignore changes."""

    dialog: Dialog  # or the snapshot that the party was taken from, which has no `update`
    is_caller: bool
    _leg: int
    _located_in: bytes
    _reload_count: int

    contact = _Text(layout.CALLER_CONTACT_INDEX, layout.LEG_CONTACT_INDEX)  # remote target (RFC 3261 §12.1)
    route_set = _Text(layout.CALLER_ROUTES_INDEX, layout.LEG_ROUTES_INDEX)  # in sending order, without our entry
    socket = _Text(layout.CALLER_SOCKET_INDEX, layout.LEG_SOCKET_INDEX)  # our listener that faces the party
    address = _Text(layout.SOURCE_ADDRESS_INDEX, layout.LEG_DESTINATION_INDEX)  # where the INVITE came from or went
    nat_address = _Text(layout.CALLER_NAT_ADDRESS_INDEX, layout.LEG_NAT_ADDRESS_INDEX)  # empty if Contact is reachable
    sdp = _Text(layout.CALLER_SDP_INDEX, layout.LEG_SDP_INDEX)  # its latest SDP, stored only if it may be needed
    cseq = _leg_number(layout.LEG_CALLEE_CSEQ_OFFSET, layout.LEG_CALLER_CSEQ_OFFSET)  # the last that it sent, or 0
    # The renumbering of requests to this party (cseq_shift.py).
    own_cseq = _leg_number(layout.LEG_OWN_CSEQ_TO_CALLEE_OFFSET, layout.LEG_OWN_CSEQ_TO_CALLER_OFFSET)
    shift_base = _leg_number(layout.LEG_CALLER_CSEQ_AT_OWN_REQUEST_OFFSET, layout.LEG_CALLEE_CSEQ_AT_OWN_REQUEST_OFFSET)
    prior_shift = _leg_number(
        layout.LEG_PRIOR_CSEQ_DELTA_TO_CALLEE_OFFSET, layout.LEG_PRIOR_CSEQ_DELTA_TO_CALLER_OFFSET
    )
    # Both parties of a leg share these.
    state = _leg_number(layout.LEG_STATE_OFFSET)
    flags = _leg_number(LEG_FLAGS_OFFSET)
    answered_at_ms = _leg_number(layout.LEG_ANSWERED_MS_OFFSET)
    ended_at_ms = _leg_number(layout.LEG_ENDED_MS_OFFSET)
    end_reason = _leg_number(layout.LEG_END_REASON_OFFSET)

    def leg_offset(self) -> int:
        """Return the position of the leg in the current record, in which a merge may have moved it; -1 if missing."""
        if self._reload_count != self.dialog.reload_count and self._leg >= 0:
            self._find_leg_again()
        return self._leg

    def _find_leg_again(self) -> None:
        tag = read_leg_field(self._located_in, self._leg, LEG_TAG_INDEX)
        self._located_in, self._reload_count = self.dialog.encoded_record, self.dialog.reload_count
        self._leg = find_leg_offset(self._located_in, tag)

    def update(
        self, change: Callable[[Party, Unpack[Arguments]], Result], *arguments: Unpack[Arguments]
    ) -> Result | None:
        """Do as `Dialog.update` does, with this party as the first argument of `change`."""
        return self.dialog.commit_change(change, (self, *arguments), False)

    def update_or_retry(
        self, change: Callable[[Party, Unpack[Arguments]], object], *arguments: Unpack[Arguments]
    ) -> None:
        """Do as `Dialog.update_or_retry` does, with this party as the first argument of `change`."""
        self.dialog.commit_change(change, (self, *arguments), True)

    @property
    def other(self) -> Party:
        """The party at the other end of the leg."""
        return self.dialog.party_at(self.leg_offset(), not self.is_caller)

    @property
    def callee_tag(self) -> bytes:
        """The tag that names the leg."""
        leg = self.leg_offset()
        return b"" if leg < 0 else read_leg_field(self.dialog.encoded_record, leg, LEG_TAG_INDEX)

    @property
    def tag(self) -> bytes:
        """The party's own From or To tag."""
        return _key_part(self.dialog.key, 1) if self.is_caller else self.callee_tag

    @property
    def uri(self) -> bytes:
        """The From or To URI that named the party in the received INVITE."""
        return read_dialog_string(self.dialog.encoded_record, FROM_URI_INDEX if self.is_caller else TO_URI_INDEX)

    @property
    def account(self) -> bytes:
        """The user@domain that authenticated, or whose binding answered if To names another; otherwise empty."""
        return self.dialog.account if self.is_caller else self.dialog.answered_by_aor

    @property
    def reference(self) -> CallPartyReference:
        """The name under which another record or a later callback finds this party again."""
        return CallPartyReference(self.dialog.key, self.dialog.did, self.callee_tag, self.is_caller)

    @property
    def is_confirmed(self) -> bool:
        """True if the leg has been answered and has not ended."""
        return _AWAITING_ACK <= self.state <= _CONFIRMED

    @property
    def is_in_call(self) -> bool:
        """False if the party has left a call that continues, by hanging up or by a transfer."""
        bridge = self.dialog.bridge
        return bridge is None or bool(bridge.has_caller_left) != self.is_caller

    @property
    def is_local(self) -> bool:
        """True if the party is this server itself, as the callee of a parked call."""
        parking = None if self.is_caller else self.dialog.parking
        return parking is not None and parking.local_to_tag == self.tag

    def is_gateway(self) -> bool:
        """Return True if the party is a gateway, a trusted address or a server that the policy chose."""
        return self.dialog.has_gateway_at(self.leg_offset(), self.is_caller)

    def is_billing_gateway(self) -> bool:
        """Return True if the CDR must agree with this party's bill. Of two gateways, that is the callee."""
        return self.is_gateway() and not (self.is_caller and self.other.is_gateway())

    def stored_trunk(self) -> Trunk | None:
        """Return how to connect to a gateway; None for a phone, and for a gateway whose address is enough."""
        if not self.is_gateway() or not self.dialog.get_optional_field(optional_fields.TRUNKS_FIELD):
            return None
        encoded = self.dialog.get_entry(optional_fields.TRUNKS_FIELD, b"" if self.is_caller else host_of(self.address))
        return Trunk.decode(encoded) if encoded else None
