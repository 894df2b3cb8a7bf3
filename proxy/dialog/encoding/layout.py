"""The fields of a dialog record that have a fixed position, in format 2. optional_fields.py has all others.

The key is the Call-ID, a zero byte and the caller's tag. For a further INVITE with the same Call-ID and tag, a zero
byte and the dialog ID (did) follow. The record consists of

1. the header,
2. a leg header for each callee,
3. the call's strings, in the order of their indexes, and
4. the strings of each leg.

Integers are little-endian, and undeclared bytes are zero. Times are Unix times, and 0 means "not yet". A merge keeps
the winning replica's value (replica_merge.py), unless a field's comment names another rule.

A route set holds the comma-separated Route values from this server to that party, in sending order, without our own. A
socket is the configured host and port of our listener. Variables, profiles and optional fields are lists of: u8 length,
name, u16 length, value. A tombstone of release 0.1.0 has the length of the optional fields without their data.

The positions cannot change, so a new field is an optional one. Only this package and transitions.py use the offsets.
"""

from typing import Final

FORMAT_VERSION: Final = 2  # the first byte
RECORD_HEADER_BYTES: Final = 120
LEG_HEADER_BYTES: Final = 80
STRING_FIELD_COUNT: Final = 14
LEG_STRING_FIELD_COUNT: Final = 8

HEADER_SIZE_BY_OFFSET: Final[dict[int, int]] = {}
LEG_SIZE_BY_OFFSET: Final[dict[int, int]] = {}
_U8, _U16, _U32, _U64 = 1, 2, 4, 8


def _in_header(offset: int, size: int) -> int:
    HEADER_SIZE_BY_OFFSET[offset] = size
    return offset


def _in_leg(offset: int, size: int) -> int:
    LEG_SIZE_BY_OFFSET[offset] = size
    return offset


LEG_COUNT_OFFSET: Final = _in_header(1, _U8)  # a merge adds the legs that a BYE has ended
STATE_OFFSET: Final = _in_header(2, _U8)  # a `DialogState`; a merge derives it from the legs
PROFILE_COUNT_OFFSET: Final = _in_header(3, _U8)
RECORD_LENGTH_OFFSET: Final = _in_header(4, _U32)
REPLICATION_VERSION_OFFSET: Final = _in_header(8, _U64)  # of the hybrid logical clock
# The dialog ID: a number, an epoch, the node that created the record, and two zero bytes.
DIALOG_ID_OFFSET: Final = _in_header(16, _U64)
DIALOG_ID_EPOCH_OFFSET: Final = _in_header(24, _U32)
DIALOG_ID_NODE_OFFSET: Final = _in_header(28, _U16)
OFFSET_AFTER_DIALOG_ID: Final = 32
DIALOG_ID_OPENSIPS_FORMAT_BIT: Final = 1 << 63  # if the number has it, its other bits are OpenSIPS' `dlg_id`
CREATED_MS_OFFSET: Final = _in_header(32, _U64)
ANSWERED_MS_OFFSET: Final = _in_header(40, _U64)  # a merge takes the earlier one
ENDED_MS_OFFSET: Final = _in_header(48, _U64)  # a merge takes the better end (call_end.py)
TIMEOUT_AT_S_OFFSET: Final = _in_header(56, _U32)
LIFETIME_S_OFFSET: Final = _in_header(60, _U32)
NEXT_TIMER_CHECK_AT_S_OFFSET: Final = _in_header(64, _U32)  # a merge that adds pings, a transfer or the end moves it
FLAGS_OFFSET: Final = _in_header(68, _U32)  # `FLAG_…`; a merge adds those of whatever it takes from the loser
USER_FLAGS_OFFSET: Final = _in_header(72, _U32)  # the policy's flags
INVITE_CSEQ_OFFSET: Final = _in_header(76, _U32)
END_REASON_OFFSET: Final = _in_header(80, _U16)  # an `EndReason`; merged with the end
END_STATUS_CODE_OFFSET: Final = _in_header(82, _U16)
OWNER_NODE_OFFSET: Final = _in_header(84, _U16)  # the node that changed the record last
STRING_LENGTHS_OFFSET: Final = _in_header(88, STRING_FIELD_COUNT * _U16)
# The same on every node. It distinguishes INVITEs with the same Call-ID and tag.
INVITE_BRANCH_HASH_OFFSET: Final = _in_header(116, _U32)

FROM_URI_INDEX: Final = 0
TO_URI_INDEX: Final = 1
CALLER_CONTACT_INDEX: Final = 2
CALLER_ROUTES_INDEX: Final = 3
CALLER_SOCKET_INDEX: Final = 4
SHARING_TAG_INDEX: Final = 5
VARIABLES_INDEX: Final = 6
PROFILES_INDEX: Final = 7
SOURCE_ADDRESS_INDEX: Final = 8
CALLER_SDP_INDEX: Final = 9
CALLER_NAT_ADDRESS_INDEX: Final = 10
REWRITTEN_FROM_URI_INDEX: Final = 11
REWRITTEN_TO_URI_INDEX: Final = 12
OPTIONAL_FIELDS_INDEX: Final = 13

LEG_STATE_OFFSET: Final = _in_leg(0, _U8)  # a `DialogState`; a merge takes that of an ACK or BYE
LEG_FLAGS_OFFSET: Final = _in_leg(1, _U8)  # `LEG_FLAG_…`; a merge adds those of whatever it takes from the loser
LEG_END_STATUS_CODE_OFFSET: Final = _in_leg(2, _U16)
LEG_END_REASON_OFFSET: Final = _in_leg(4, _U16)  # merged with the state
# Each party's last CSeq. A merge takes the higher one.
LEG_CALLEE_CSEQ_OFFSET: Final = _in_leg(8, _U32)
LEG_CALLER_CSEQ_OFFSET: Final = _in_leg(12, _U32)
# The CSeq of our last own request to each party. With the last four fields it defines the shift (cseq_shift.py), of
# which a merge takes the larger one.
LEG_OWN_CSEQ_TO_CALLEE_OFFSET: Final = _in_leg(16, _U32)
LEG_OWN_CSEQ_TO_CALLER_OFFSET: Final = _in_leg(20, _U32)
LEG_ANSWERED_MS_OFFSET: Final = _in_leg(24, _U64)  # a merge takes the earlier one
LEG_ENDED_MS_OFFSET: Final = _in_leg(32, _U64)  # merged with the state
LEG_STRINGS_OFFSET: Final = _in_leg(40, _U32)  # where the leg's strings begin, counted from the end of the last leg
LEG_STRING_LENGTHS_OFFSET: Final = _in_leg(44, LEG_STRING_FIELD_COUNT * _U16)
LEG_CALLER_CSEQ_AT_OWN_REQUEST_OFFSET: Final = _in_leg(60, _U32)
LEG_PRIOR_CSEQ_DELTA_TO_CALLEE_OFFSET: Final = _in_leg(64, _U32)
LEG_CALLEE_CSEQ_AT_OWN_REQUEST_OFFSET: Final = _in_leg(68, _U32)
LEG_PRIOR_CSEQ_DELTA_TO_CALLER_OFFSET: Final = _in_leg(72, _U32)

# If only the loser of a merge has seen the leg's 2xx, it supplies the route set, and the strings that are empty.
LEG_TAG_INDEX: Final = 0
LEG_CONTACT_INDEX: Final = 1
LEG_ROUTES_INDEX: Final = 2
LEG_SOCKET_INDEX: Final = 3
LEG_DESTINATION_INDEX: Final = 4
LEG_SDP_INDEX: Final = 5
LEG_NAT_ADDRESS_INDEX: Final = 6
LEG_OPTIONAL_FIELDS_INDEX: Final = 7

# Dialog flags. The first six are OpenSIPS' create_dialog flags B, P, p, R, r and E.
FLAG_BYE_ON_TIMEOUT: Final = 1
FLAG_OPTIONS_PING_CALLER: Final = 2
FLAG_OPTIONS_PING_CALLEE: Final = 4
FLAG_REINVITE_PING_CALLER: Final = 8
FLAG_REINVITE_PING_CALLEE: Final = 16
FLAG_END_IF_CANCEL_CROSSES_2XX: Final = 32
FLAGS_BY_OPENSIPS_LETTER: Final = {
    "B": FLAG_BYE_ON_TIMEOUT,
    "P": FLAG_OPTIONS_PING_CALLER,
    "p": FLAG_OPTIONS_PING_CALLEE,
    "R": FLAG_REINVITE_PING_CALLER,
    "r": FLAG_REINVITE_PING_CALLEE,
    "E": FLAG_END_IF_CANCEL_CROSSES_2XX,
}
FLAG_CALLER_IS_GATEWAY: Final = 64  # the INVITE came from a gateway or a trusted address
FLAG_SPIRALLED: Final = 128  # the INVITE has passed this server more than once
FLAG_GATEWAY_BYE_PENDING: Final = 256  # one of the pending BYEs is for a gateway
FLAG_CANCEL_CROSSED_2XX: Final = 512  # a CANCEL and a 2xx crossed
FLAG_CANCELLED: Final = 1024
FLAG_END_REQUESTED: Final = 2048  # termination was requested, with the stored end reason
# this server ended the call, and one of its BYEs may still be pending
BYE_PENDING_FLAGS: Final = 4096
FLAG_CDR_WRITE_STARTED: Final = 8192  # the CDR is being written, so the dialog cannot be revived
FLAG_END_UNCONFIRMED: Final = 16384  # a gateway has confirmed none of our BYEs
# the CDR has been written; the record is only a tombstone for peers
FLAG_CDR_WRITTEN: Final = 32768
FLAG_USES_MEDIA_RELAY: Final = 65536  # a media relay has streams for the call
FLAG_CALLER_AUTHENTICATED: Final = 1 << 17  # the user in From has passed digest authentication
FLAG_CALLER_ANONYMOUS: Final = 1 << 18  # From is anonymous
FLAG_HAS_BRIDGE_STATE: Final = 1 << 19  # the record has bridge, transfer or parking state
FLAG_HAS_SESSION_TIMER: Final = 1 << 20  # a leg has a session timer with this server
FLAG_STORE_CALLER_SDP: Final = 1 << 21  # the caller's SDP is stored, starting with the INVITE
FLAG_CALLER_TLS_VERIFIED: Final = 1 << 22  # the caller is a gateway, known by its TLS certificate
# no 2xx or ACK was seen, so the BYE's time is used as the answer time
FLAG_ANSWER_INFERRED_FROM_BYE: Final = 1 << 23
# a timeout ended the call, and no party has confirmed that
FLAG_END_INFERRED_FROM_TIMEOUT: Final = 1 << 24
# the timeout occurred while the node received nothing from peers or user agents
FLAG_TIMED_OUT_WHILE_NODE_ISOLATED: Final = 1 << 25
# the INVITE had failed, and its retransmission was routed again
FLAG_INVITE_REROUTED: Final = 1 << 26
# the record is not a call but a message of an unknown call (deferred_messages.py)
FLAG_HOLDS_MESSAGE_OF_UNKNOWN_CALL: Final = 1 << 27
FLAG_RECORDED: Final = 1 << 28  # the record has the state of a SIPREC recording
FLAG_RECORDER_LEG: Final = 1 << 29  # the record is not a call but this server's dialog with a recorder, and has no CDR
FLAG_ACK_MISSING: Final = 1 << 30  # the call ended while its ACK was overdue
# The inferred end is the last recorded activity. Earlier versions may leave this set when they clear the other two.
FLAG_END_AT_LAST_SEEN: Final = 1 << 31
ENDED_ONLY_BY_TIMEOUT_FLAGS: Final = (
    FLAG_END_INFERRED_FROM_TIMEOUT | FLAG_TIMED_OUT_WHILE_NODE_ISOLATED | FLAG_END_AT_LAST_SEEN
)
# earlier versions clear only the first of these, so both must be set
GATEWAY_BYE_PENDING_FLAGS: Final = BYE_PENDING_FLAGS | FLAG_GATEWAY_BYE_PENDING
# cleanup that an ended call must wait for
CLEANUP_PENDING_FLAGS: Final = BYE_PENDING_FLAGS | FLAG_USES_MEDIA_RELAY

# Leg flags.
LEG_FLAG_BYE_SEEN: Final = 1  # a BYE was seen, possibly before the answer
FLAG_BYE_TO_CALLEE_PENDING: Final = 2  # our own BYE has no final response yet
FLAG_BYE_TO_CALLER_PENDING: Final = 4
# the callee was not called as a user's contact (voicemail, gateway, a URI), or only after a gateway
LEG_FLAG_CALLEE_IS_EXTERNAL: Final = 8
LEG_FLAG_STORE_SDP: Final = 16  # the callee's SDP is stored, starting with its answer
LEG_FLAG_LOST_IN_CRASH: Final = 32  # the leg was ringing when its worker or node died
LEG_FLAG_GATEWAY: Final = 64  # the callee is a gateway, a trusted address or a server that the policy chose
LEG_FLAG_2XX_MISSED: Final = 128  # an ACK or BYE proves the answer, but no 2xx is recorded

# A record's weight in the table's gauge: early dialogs in the low half, active ones in the high
# half.
EARLY_DIALOG_COUNT_INCREMENT: Final = 1
ACTIVE_DIALOG_COUNT_INCREMENT: Final = 1 << 16

NO_DEADLINE: Final = 0xFFFF_FFFF  # as a deadline: no check is needed

WRITE_FAILED_SENTINEL: Final = 1  # special CAS token: the write to the table failed
