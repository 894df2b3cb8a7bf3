"""A whole dialog record as plain data, for database rows, listings and new records. Features use view.py.

The attributes name fields that layout.py and optional_fields.py declare. An optional field needs no attribute: those
without one are preserved in `unknown_optional_fields`.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, fields
from hashlib import blake2b
from typing import Any, Final

from proxy.dialog.encoding import layout, optional_fields
from proxy.dialog.encoding.record import is_record_well_formed, read_dialog_string, read_leg_field
from proxy.dialog.states import END_REASON_TEXTS, DialogState, EndReason
from proxy.errors import CorruptRecord
from proxy.shm.little_endian import put_u16, put_u32
from proxy.shm.named_values import NameValuePairs, decode_pairs, encode_pairs
from proxy.shm.opensips_hash import opensips_hash


def _declare_call_number(offset: int, default: int = 0) -> Any:
    """Declare a dataclass field for the integer at `offset` in the record's header."""
    return field(default=default, metadata={"number": slice(offset, offset + layout.HEADER_SIZE_BY_OFFSET[offset])})


def _declare_leg_number(offset: int, default: int = 0) -> Any:
    """Declare a dataclass field for the integer at `offset` in a leg's header."""
    return field(default=default, metadata={"number": slice(offset, offset + layout.LEG_SIZE_BY_OFFSET[offset])})


def _declare_string_field(index: int) -> Any:
    """Declare a dataclass field of type bytes; `index` is its position among the encoded record's strings."""
    return field(default=b"", metadata={"text": index})


def declare_optional_field(name: bytes) -> Any:
    """Declare a dataclass field that the dialog record stores as a name/value pair under `name`.

    Such optional fields have no fixed position, and sipherd versions that do not know one preserve
    it.
    """
    return field(default=b"", metadata={"later": name})


@dataclass(slots=True)
class LegRecord:
    """The state of one party of a tracked call: its tag, Contact, route set and CSeq.

    The leg of a callee also holds the CSeq numbers that the caller uses towards that callee.
    """

    tag: bytes = _declare_string_field(layout.LEG_TAG_INDEX)
    contact: bytes = _declare_string_field(layout.LEG_CONTACT_INDEX)  # remote target (RFC 3261 §12.1)
    # route set to this party, in sending order, without our own entry
    route_set: bytes = _declare_string_field(layout.LEG_ROUTES_INDEX)
    socket: bytes = _declare_string_field(layout.LEG_SOCKET_INDEX)  # our listening socket facing this party
    state: int = _declare_leg_number(layout.LEG_STATE_OFFSET, DialogState.UNCONFIRMED)
    flags: int = _declare_leg_number(layout.LEG_FLAGS_OFFSET)
    cseq: int = _declare_leg_number(layout.LEG_CALLEE_CSEQ_OFFSET)  # last CSeq that this party sent, or 0
    # last CSeq that the caller sent to this callee
    caller_cseq: int = _declare_leg_number(layout.LEG_CALLER_CSEQ_OFFSET)
    # CSeq of our last own request to this callee
    proxy_cseq_to_callee: int = _declare_leg_number(layout.LEG_OWN_CSEQ_TO_CALLEE_OFFSET)
    # CSeq of our last own request to the caller on this callee's behalf
    proxy_cseq_to_caller: int = _declare_leg_number(layout.LEG_OWN_CSEQ_TO_CALLER_OFFSET)
    answered_at_ms: int = _declare_leg_number(layout.LEG_ANSWERED_MS_OFFSET)
    ended_at_ms: int = _declare_leg_number(layout.LEG_ENDED_MS_OFFSET)
    end_reason: int = _declare_leg_number(layout.LEG_END_REASON_OFFSET, EndReason.NONE)
    end_code: int = _declare_leg_number(layout.LEG_END_STATUS_CODE_OFFSET)
    # value of `caller_cseq` when `proxy_cseq_to_callee` was assigned
    caller_cseq_at_last_proxy_request: int = _declare_leg_number(layout.LEG_CALLER_CSEQ_AT_OWN_REQUEST_OFFSET)
    # offset added to the caller's CSeqs up to `caller_cseq_at_last_proxy_request`
    previous_cseq_offset_to_callee: int = _declare_leg_number(layout.LEG_PRIOR_CSEQ_DELTA_TO_CALLEE_OFFSET)
    # value of `cseq` when `proxy_cseq_to_caller` was assigned
    callee_cseq_at_last_proxy_request: int = _declare_leg_number(layout.LEG_CALLEE_CSEQ_AT_OWN_REQUEST_OFFSET)
    previous_cseq_offset_to_caller: int = _declare_leg_number(layout.LEG_PRIOR_CSEQ_DELTA_TO_CALLER_OFFSET)
    # the address to which the INVITE was sent
    destination: bytes = _declare_string_field(layout.LEG_DESTINATION_INDEX)
    # its real address, if it differs from its Contact (NAT)
    nat_address: bytes = _declare_string_field(layout.LEG_NAT_ADDRESS_INDEX)
    sdp: bytes = _declare_string_field(layout.LEG_SDP_INDEX)  # its latest SDP, stored only if it may be needed
    # the optional fields that have no attribute
    unknown_optional_fields: NameValuePairs = field(default_factory=list)

    @property
    def is_confirmed(self) -> bool:
        """True if this leg has been answered and has not ended."""
        return self.state in (DialogState.CONFIRMED_NA, DialogState.CONFIRMED)


@dataclass(slots=True)
class DialogRecord:
    """Decoded state of all dialogs created by one INVITE, with one leg per forked callee."""

    key: bytes
    node: int = _declare_call_number(layout.DIALOG_ID_NODE_OFFSET)
    dialog_id_epoch: int = _declare_call_number(layout.DIALOG_ID_EPOCH_OFFSET)
    dialog_id_serial_number: int = _declare_call_number(layout.DIALOG_ID_OFFSET)
    state: int = _declare_call_number(layout.STATE_OFFSET, DialogState.UNCONFIRMED)
    version: int = _declare_call_number(layout.REPLICATION_VERSION_OFFSET)
    owner_node: int = _declare_call_number(layout.OWNER_NODE_OFFSET)
    created_ms: int = _declare_call_number(layout.CREATED_MS_OFFSET)
    answered_ms: int = _declare_call_number(layout.ANSWERED_MS_OFFSET)
    ended_ms: int = _declare_call_number(layout.ENDED_MS_OFFSET)
    timeout_at: int = _declare_call_number(layout.TIMEOUT_AT_S_OFFSET)
    lifetime_s: int = _declare_call_number(layout.LIFETIME_S_OFFSET)
    next_check_at: int = _declare_call_number(layout.NEXT_TIMER_CHECK_AT_S_OFFSET)
    flags: int = _declare_call_number(layout.FLAGS_OFFSET)
    user_flags: int = _declare_call_number(layout.USER_FLAGS_OFFSET)
    # hash of the INVITE's Via branch
    invite_branch_hash: int = _declare_call_number(layout.INVITE_BRANCH_HASH_OFFSET)
    invite_cseq: int = _declare_call_number(layout.INVITE_CSEQ_OFFSET)
    end_reason: int = _declare_call_number(layout.END_REASON_OFFSET, EndReason.NONE)
    end_code: int = _declare_call_number(layout.END_STATUS_CODE_OFFSET)
    from_uri: bytes = _declare_string_field(layout.FROM_URI_INDEX)
    to_uri: bytes = _declare_string_field(layout.TO_URI_INDEX)
    sharing_tag: bytes = _declare_string_field(layout.SHARING_TAG_INDEX)
    source: bytes = _declare_string_field(layout.SOURCE_ADDRESS_INDEX)  # source address of the INVITE
    # From and To URIs as forwarded, if they were rewritten
    mangled_from_uri: bytes = _declare_string_field(layout.REWRITTEN_FROM_URI_INDEX)
    mangled_to_uri: bytes = _declare_string_field(layout.REWRITTEN_TO_URI_INDEX)
    media_relay_state: bytes = declare_optional_field(optional_fields.MEDIA_SESSION_FIELD)
    media_stats: bytes = declare_optional_field(optional_fields.MEDIA_STATS_FIELD)
    variables: dict[bytes, bytes] = field(default_factory=dict)
    profiles: NameValuePairs = field(default_factory=list)
    gateways_tried: bytes = declare_optional_field(optional_fields.GATEWAYS_TRIED_FIELD)
    outgoing_called_number: bytes = declare_optional_field(optional_fields.CALLED_NUMBER_FIELD)
    rejected_by: bytes = declare_optional_field(optional_fields.REJECTED_BY_FIELD)
    rejection_phrase: bytes = declare_optional_field(optional_fields.REJECTION_PHRASE_FIELD)
    caller_account: bytes = declare_optional_field(optional_fields.CALLER_ACCOUNT_FIELD)
    forwarded_by: bytes = declare_optional_field(optional_fields.FORWARDED_BY_FIELD)
    topology_hiding: bytes = declare_optional_field(optional_fields.TOPOLOGY_HIDING_FIELD)
    callee_call_id: bytes = declare_optional_field(optional_fields.CALLEE_CALL_ID_FIELD)
    session_timer_state: bytes = declare_optional_field(optional_fields.SESSION_TIMERS_FIELD)
    last_reinvite: bytes = declare_optional_field(optional_fields.LAST_REINVITE_FIELD)
    transferred_by: bytes = declare_optional_field(optional_fields.TRANSFERRED_BY_FIELD)
    bridge_state: bytes = declare_optional_field(optional_fields.BRIDGE_FIELD)
    transfer_state: bytes = declare_optional_field(optional_fields.TRANSFER_FIELD)
    transfer_count: bytes = declare_optional_field(optional_fields.TRANSFER_COUNT_FIELD)
    parking_state: bytes = declare_optional_field(optional_fields.PARKING_FIELD)
    answered_by_aor: bytes = declare_optional_field(optional_fields.ANSWERED_BY_FIELD)
    invoice_numbers: bytes = declare_optional_field(optional_fields.INVOICE_NUMBERS_FIELD)
    called_user: bytes = declare_optional_field(optional_fields.CALLED_USER_FIELD)
    remote_phones: bytes = declare_optional_field(optional_fields.REMOTE_PHONES_FIELD)
    attest: bytes = declare_optional_field(optional_fields.ATTEST_FIELD)
    origid: bytes = declare_optional_field(optional_fields.ORIGID_FIELD)
    verstat: bytes = declare_optional_field(optional_fields.VERSTAT_FIELD)
    identity_headers: bytes = declare_optional_field(optional_fields.IDENTITY_HEADERS_FIELD)
    sdp_origins: bytes = declare_optional_field(optional_fields.SDP_ORIGINS_FIELD)
    trunks: bytes = declare_optional_field(optional_fields.TRUNKS_FIELD)
    bye_retries: bytes = declare_optional_field(optional_fields.BYE_RETRIES_FIELD)
    last_seen: bytes = declare_optional_field(optional_fields.LAST_SEEN_FIELD)
    end_requested: bytes = declare_optional_field(optional_fields.END_REQUESTED_FIELD)
    address_changes: bytes = declare_optional_field(optional_fields.ADDRESS_CHANGES_FIELD)
    unreachable_since: bytes = declare_optional_field(optional_fields.UNREACHABLE_FIELD)
    ping_support: bytes = declare_optional_field(optional_fields.PING_SUPPORT_FIELD)
    emergency_mark: bytes = declare_optional_field(optional_fields.EMERGENCY_FIELD)
    media_move: bytes = declare_optional_field(optional_fields.MEDIA_MOVE_FIELD)
    media_before_move: bytes = declare_optional_field(optional_fields.MEDIA_BEFORE_MOVE_FIELD)
    media_node: bytes = declare_optional_field(optional_fields.MEDIA_NODE_FIELD)
    media_summary: bytes = declare_optional_field(optional_fields.MEDIA_SUMMARY_FIELD)
    failed_attempts: bytes = declare_optional_field(optional_fields.FAILED_ATTEMPTS_FIELD)
    caller_reason: bytes = declare_optional_field(optional_fields.CALLER_REASON_FIELD)
    callee_reason: bytes = declare_optional_field(optional_fields.CALLEE_REASON_FIELD)
    charges: bytes = declare_optional_field(optional_fields.CHARGES_FIELD)
    caller: LegRecord = field(default_factory=LegRecord)
    callees: list[LegRecord] = field(default_factory=list)
    # the optional fields that have no attribute
    unknown_optional_fields: NameValuePairs = field(default_factory=list)

    @property
    def call_id(self) -> bytes:
        """The Call-ID of the INVITE."""
        return self.key.split(b"\0", 2)[0]

    @property
    def did(self) -> str:
        """The dialog ID that is carried in Record-Route."""
        return _format_did(self.node, self.dialog_id_epoch, self.dialog_id_serial_number)

    @property
    def unique_dialog_id(self) -> str:
        """A dialog ID that is never reused; an ID in OpenSIPS' format can recur after years."""
        return f"{self.node:x}.{self.dialog_id_epoch:x}.{self.dialog_id_serial_number:x}"

    @property
    def db_id(self) -> int:
        """The value for the `dlg_id` column of OpenSIPS' `dialog` table.

        It consists of an index into OpenSIPS' hash table and a 32-bit number. A dialog ID from
        sipherd 0.1.0 contains no such index, so the index is computed for OpenSIPS' default table
        size. OpenSIPS would crash on an index beyond the end of its table.
        """
        if self.dialog_id_serial_number & layout.DIALOG_ID_OPENSIPS_FORMAT_BIT:
            return self.dialog_id_serial_number ^ layout.DIALOG_ID_OPENSIPS_FORMAT_BIT
        low = blake2b(self.did.encode(), digest_size=4).digest()
        return (opensips_hash(self.call_id) & 0xFFF) << 32 | int.from_bytes(low, "big") >> 1

    @property
    def end_reason_text(self) -> str:
        """The reason why the dialog ended, in the wording that OpenSIPS uses."""
        return END_REASON_TEXTS[EndReason(self.end_reason)]


def decode_numbers(text: bytes, count: int) -> list[int]:
    """Return the first `count` space-separated numbers of an optional field; 0 for any that is missing or invalid."""
    return [int(part[:18]) if part.isdigit() else 0 for part in (text.split() + [b""] * count)[:count]]


def _format_did(node: int, epoch: int, counter: int) -> str:
    """Return the text form of a dialog ID, as carried in Record-Route, from its three numbers.
    `format_dialog_id` returns the same text from an encoded record.
    """
    if not counter & layout.DIALOG_ID_OPENSIPS_FORMAT_BIT:
        return f"{node:x}.{epoch:x}.{counter:x}"
    opensips_id = counter ^ layout.DIALOG_ID_OPENSIPS_FORMAT_BIT
    return f"{opensips_id >> 32:x}"[::-1] + "." + f"{opensips_id & 0xFFFF_FFFF:x}"[::-1]


class DialogRecordLayout:
    """The mapping between the fields of a dialog or leg dataclass and their binary storage.

    Integers are stored in a fixed header, which is followed by the strings.
    """

    def __init__(self, kind: type[Any], string_count: int) -> None:
        declarations = [(field.name, field.metadata) for field in fields(kind)]
        self.integer_fields: dict[str, slice] = {
            name: metadata["number"] for name, metadata in declarations if "number" in metadata
        }
        self.string_fields: dict[str, int] = {
            name: metadata["text"] for name, metadata in declarations if "text" in metadata
        }
        self.attribute_by_stored_key: dict[bytes, str] = {
            metadata["later"]: name for name, metadata in declarations if "later" in metadata
        }
        self.string_count = string_count  # the last string holds the optional fields

    def decode_fields(self, header: bytes, read_string: Callable[[int], bytes]) -> dict[str, Any]:
        """Decode the fields of a dialog record or leg into a dict by attribute name. The callback
        `read_string` returns the string field with a given index.
        """
        values: dict[str, Any] = {
            name: int.from_bytes(header[span], "little") for name, span in self.integer_fields.items()
        }
        for name, index in self.string_fields.items():
            values[name] = read_string(index)
        if rest := decode_pairs(read_string(self.string_count - 1)):
            values["unknown_optional_fields"] = [
                (key, value) for key, value in rest if key not in self.attribute_by_stored_key
            ]
            values |= {
                self.attribute_by_stored_key[key]: value for key, value in rest if key in self.attribute_by_stored_key
            }
        return values

    def encode_fields(self, header: bytearray, record: Any) -> list[bytes]:
        """Encode a dialog record or leg: write its integer fields into `header`, and return its
        string fields in the order of layout.py.
        """
        for name, span in self.integer_fields.items():
            header[span] = getattr(record, name).to_bytes(span.stop - span.start, "little")
        strings = [b""] * self.string_count
        for name, index in self.string_fields.items():
            strings[index] = getattr(record, name)
        extensions = [(key, getattr(record, name)) for key, name in self.attribute_by_stored_key.items()]
        strings[-1] = encode_pairs(
            [(key, value) for key, value in extensions if value] + record.unknown_optional_fields
        )
        return strings


DIALOG_LAYOUT: Final = DialogRecordLayout(DialogRecord, layout.STRING_FIELD_COUNT)
_LEG_LAYOUT: Final = DialogRecordLayout(LegRecord, layout.LEG_STRING_FIELD_COUNT)
# the caller's strings are stored among those of the dialog
_STRING_INDEX_BY_CALLER_FIELD: Final = {
    "contact": layout.CALLER_CONTACT_INDEX,
    "route_set": layout.CALLER_ROUTES_INDEX,
    "socket": layout.CALLER_SOCKET_INDEX,
    "sdp": layout.CALLER_SDP_INDEX,
    "nat_address": layout.CALLER_NAT_ADDRESS_INDEX,
}


def decode_dialog_record(key: bytes, encoded_dialog: bytes) -> DialogRecord:
    """Decode a stored dialog record; raise `CorruptRecord` if it is malformed."""
    if not is_record_well_formed(encoded_dialog):
        raise CorruptRecord(f"corrupt dialog record of {len(encoded_dialog)} bytes")
    p = encoded_dialog
    caller = LegRecord([*key.split(b"\0", 2), b""][1], state=p[layout.STATE_OFFSET])
    for name, index in _STRING_INDEX_BY_CALLER_FIELD.items():
        setattr(caller, name, read_dialog_string(p, index))
    return DialogRecord(
        key=key,
        variables=dict(decode_pairs(read_dialog_string(p, layout.VARIABLES_INDEX))),
        profiles=decode_pairs(read_dialog_string(p, layout.PROFILES_INDEX)),
        caller=caller,
        callees=[
            _decode_leg(p, layout.RECORD_HEADER_BYTES + index * layout.LEG_HEADER_BYTES)
            for index in range(p[layout.LEG_COUNT_OFFSET])
        ],
        **DIALOG_LAYOUT.decode_fields(p, lambda index: read_dialog_string(p, index)),
    )


def _decode_leg(record: bytes, leg_offset: int) -> LegRecord:
    return LegRecord(
        **_LEG_LAYOUT.decode_fields(
            record[leg_offset : leg_offset + layout.LEG_HEADER_BYTES],
            lambda index: read_leg_field(record, leg_offset, index),
        )
    )


def encode_dialog_record(record: DialogRecord) -> bytes:
    """Serialize a dialog record to its stored binary form."""
    if len(record.callees) > 0xFF or len(record.profiles) > 0xFF:
        raise CorruptRecord("a dialog has more than 255 legs or profiles")
    head = bytearray(layout.RECORD_HEADER_BYTES)
    strings = DIALOG_LAYOUT.encode_fields(head, record)
    for name, index in _STRING_INDEX_BY_CALLER_FIELD.items():
        strings[index] = getattr(record.caller, name)
    strings[layout.VARIABLES_INDEX] = encode_pairs(list(record.variables.items()))
    strings[layout.PROFILES_INDEX] = encode_pairs(record.profiles)
    head[0] = layout.FORMAT_VERSION
    head[layout.LEG_COUNT_OFFSET] = len(record.callees)
    head[layout.PROFILE_COUNT_OFFSET] = len(record.profiles)
    _write_string_lengths(head, layout.STRING_LENGTHS_OFFSET, strings)
    legs = []
    for callee in record.callees:
        leg = bytearray(layout.LEG_HEADER_BYTES)
        put_u32(leg, layout.LEG_STRINGS_OFFSET, sum(map(len, strings)))
        texts = _LEG_LAYOUT.encode_fields(leg, callee)
        _write_string_lengths(leg, layout.LEG_STRING_LENGTHS_OFFSET, texts)
        legs.append(leg)
        strings += texts
    put_u32(
        head,
        layout.RECORD_LENGTH_OFFSET,
        layout.RECORD_HEADER_BYTES + layout.LEG_HEADER_BYTES * len(legs) + sum(map(len, strings)),
    )
    return b"".join([head, *legs, *strings])


def _write_string_lengths(header: bytearray, offset: int, strings: list[bytes]) -> None:
    for index, text in enumerate(strings):
        if len(text) > 0xFFFF:
            raise CorruptRecord("a string of a dialog is longer than 65535 bytes")
        put_u16(header, offset + 2 * index, len(text))
