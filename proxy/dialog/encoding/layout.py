"""Binary layout of a dialog record, format 2.

The key is the Call-ID, a zero byte and the caller's tag. For a further INVITE with the same Call-ID
and tag, a zero byte and the dialog ID (did) follow. Integers are little-endian. Times are Unix
times in ms or s, and 0 means "not yet".

    0   u8  format (2)      1   u8  callee legs     2   u8  state     3   u8  profiles
    4   u32 total length    8   u64 version (HLC)
    16  did: u64 number, u32 epoch, u16 node, u16 zero. If bit 63 of the number is set,
        its other bits are OpenSIPS' `dlg_id`; otherwise it has the format of 0.1.0
    32  u64 created ms      40  u64 answered ms     48  u64 ended ms
    56  u32 timeout at s    60  u32 lifetime s      64  u32 next check at s
    68  u32 flags           72  u32 the policy's flags
    76  u32 CSeq of the INVITE
    80  u16 end reason      82  u16 end code        84  u16 owner node    86  u16 zero
    88  u16 lengths of: From URI, To URI, caller's Contact, route set and socket,
        sharing tag, variables, profiles, source address, caller's SDP, caller's real
        address (NAT), rewritten From URI, rewritten To URI, optional fields
    116 u32 hash of the INVITE's branch, the same on every node; it distinguishes
        INVITEs with the same Call-ID and tag
    120 80 bytes per callee leg:
        0   u8 state        1   u8 flags        2   u16 end code    4   u16 end reason
        6   u16 zero        8   u32 callee's last CSeq   12  u32 caller's last CSeq to it
        16  u32 our last own CSeq to the callee          20  u32 the same to the caller
        24  u64 answered ms                              32  u64 ended ms
        40  u32 offset of the leg's strings, counted from the end of the last leg
        44  u16 lengths of: tag, Contact, route set, socket, destination address, SDP,
            real address (NAT), optional fields
        60  u32 the caller's last CSeq at our last own request to the callee
        64  u32 shift applied to CSeqs up to that one (see `allocate_cseq`)
        68  u32 the callee's last CSeq at our last own request to the caller
        72  u32 shift applied to CSeqs up to that one
        76  u32 zero
    …   the dialog's strings in the order above, then those of the legs

A route set holds the comma-separated Route values from this server to that party, in sending order,
without our own. A socket is the configured host and port of our listener.

Variables, profiles and optional fields are lists of: u8 length, name, u16 length, value. Optional
fields (optional_fields.py) did not exist in version 0.1.0. That version preserves them when
it copies a record, drops them when it re-encodes one, and leaves their length without the data in a
tombstone.
"""

from typing import Final

FORMAT_VERSION: Final = 2
RECORD_HEADER_BYTES: Final = 120
LEG_HEADER_BYTES: Final = 80

LEG_COUNT_OFFSET: Final = 1
STATE_OFFSET: Final = 2
PROFILE_COUNT_OFFSET: Final = 3
RECORD_LENGTH_OFFSET: Final = 4
REPLICATION_VERSION_OFFSET: Final = 8
DIALOG_ID_OFFSET: Final = 16
DIALOG_ID_EPOCH_OFFSET: Final = 24
DIALOG_ID_NODE_OFFSET: Final = 28
OFFSET_AFTER_DIALOG_ID: Final = 32
# bit in a dialog ID's number that marks OpenSIPS' format
DIALOG_ID_OPENSIPS_FORMAT_BIT: Final = 1 << 63
CREATED_MS_OFFSET: Final = 32
ANSWERED_MS_OFFSET: Final = 40
ENDED_MS_OFFSET: Final = 48
TIMEOUT_AT_S_OFFSET: Final = 56
LIFETIME_S_OFFSET: Final = 60
NEXT_TIMER_CHECK_AT_S_OFFSET: Final = 64
FLAGS_OFFSET: Final = 68
USER_FLAGS_OFFSET: Final = 72
INVITE_CSEQ_OFFSET: Final = 76
END_REASON_OFFSET: Final = 80
END_STATUS_CODE_OFFSET: Final = 82
OWNER_NODE_OFFSET: Final = 84
STRING_LENGTHS_OFFSET: Final = 88
INVITE_BRANCH_HASH_OFFSET: Final = 116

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
STRING_FIELD_COUNT: Final = 14

LEG_STATE_OFFSET: Final = 0
LEG_FLAGS_OFFSET: Final = 1
LEG_END_STATUS_CODE_OFFSET: Final = 2
LEG_END_REASON_OFFSET: Final = 4
LEG_CALLEE_CSEQ_OFFSET: Final = 8
LEG_CALLER_CSEQ_OFFSET: Final = 12
LEG_OWN_CSEQ_TO_CALLEE_OFFSET: Final = 16
LEG_OWN_CSEQ_TO_CALLER_OFFSET: Final = 20
LEG_ANSWERED_MS_OFFSET: Final = 24
LEG_ENDED_MS_OFFSET: Final = 32
LEG_STRINGS_OFFSET: Final = 40
LEG_STRING_LENGTHS_OFFSET: Final = 44
LEG_CALLER_CSEQ_AT_OWN_REQUEST_OFFSET: Final = 60
LEG_PRIOR_CSEQ_DELTA_TO_CALLEE_OFFSET: Final = 64
LEG_CALLEE_CSEQ_AT_OWN_REQUEST_OFFSET: Final = 68
LEG_PRIOR_CSEQ_DELTA_TO_CALLER_OFFSET: Final = 72

LEG_TAG_INDEX: Final = 0
LEG_CONTACT_INDEX: Final = 1
LEG_ROUTES_INDEX: Final = 2
LEG_SOCKET_INDEX: Final = 3
LEG_DESTINATION_INDEX: Final = 4
LEG_SDP_INDEX: Final = 5
LEG_NAT_ADDRESS_INDEX: Final = 6
LEG_OPTIONAL_FIELDS_INDEX: Final = 7
LEG_STRING_FIELD_COUNT: Final = 8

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
