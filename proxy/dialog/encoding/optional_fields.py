"""The table of the dialog record's optional fields: each one's stored name, its type, and how replicas merge it.

A new field needs only a row here. `DialogView.get` and `put` then read and write it with its type, and it is
replicated, merged and stored in the database. A missing field reads as empty, 0 or False.

Released versions know these names, so none may change. A version preserves the fields that it does not know, and merges
them as `MergeRule.WINNER`.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum
from typing import Any, Final, Generic, NamedTuple, TypeVar, cast

Value = TypeVar("Value")
_MAX_INTEGER_DIGITS: Final = 15  # the field may come from a peer


class FieldType(NamedTuple, Generic[Value]):
    """The conversion between a field's value and its stored bytes. A field with empty bytes is not stored."""

    decode: Callable[[bytes], Value]
    encode: Callable[[Value], bytes]


def _decode_integer(stored: bytes) -> int:
    digits = stored[:_MAX_INTEGER_DIGITS]
    return int(digits) if digits.isdigit() else 0


BYTES: Final = FieldType[bytes](bytes, bytes)  # the row's comment names the format
INTEGER: Final = FieldType[int](_decode_integer, lambda number: b"%d" % number)  # in decimal, and not negative
MARK: Final = FieldType[bool](bool, lambda is_set: b"1" if is_set else b"")


class MergeRule(Enum):
    """When a merged record takes a field from the replica that loses (replica_merge.py)."""

    WINNER = 0  # never
    HIGHEST = 1  # if its decimal number is higher, or is the same and has a mark after a space; until the CDR
    WITH_2XX = 2  # if only the loser has seen the callee's 2xx
    WITH_SDP_ANSWER = 3  # as `WITH_2XX` and `WITH_MOVE`, unless the winner has begun a move or has a later request
    WITH_MOVE = 4  # if both have seen the 2xx, and only the loser has moved the media
    WITH_FORWARD = 5  # if only the loser knows the forward to the gateway that has answered
    WITH_TRANSFER = 6  # if only the loser has seen the running transfer begin, or its target answer
    WITH_ANSWER_TIME = 7  # if the call gets the loser's answer time
    WITH_END_TIME = 8  # if the call ends by a BYE that only the loser has seen
    EITHER_IF_ANCHORED = 9  # if the loser has it and the call uses a media relay; until the CDR


class FieldName(bytes, Generic[Value]):
    """A field's stored name, with the type of its value for mypy. At run time it is plain bytes, which Cython needs."""


TYPE_BY_FIELD: Final[dict[bytes, FieldType[Any]]] = {}
FIELDS_BY_MERGE_RULE: Final[dict[MergeRule, list[bytes]]] = {rule: [] for rule in MergeRule}


def _declare(name: bytes, field_type: FieldType[Value], rule: MergeRule) -> FieldName[Value]:
    assert name not in TYPE_BY_FIELD, name
    TYPE_BY_FIELD[name] = field_type
    FIELDS_BY_MERGE_RULE[rule].append(name)
    return cast("FieldName[Value]", name)


# Who calls, who pays, and how the call was routed
# the caller's user@domain, if From does not show it
CALLER_ACCOUNT_FIELD: Final = _declare(b"account", BYTES, MergeRule.WINNER)
# an entry per forward, with JSON as in the CDR
FORWARDS_FIELD: Final = _declare(b"forwards", BYTES, MergeRule.WITH_FORWARD)
# user@domain of the user who forwarded the call
FORWARDED_BY_FIELD: Final = _declare(b"forwarded_by", BYTES, MergeRule.WITH_FORWARD)
# an entry per forward: the maximum duration in 4 bytes, and then the profiles
STATE_BEFORE_FORWARD_FIELD: Final = _declare(b"before_forward", BYTES, MergeRule.WINNER)
# until the answer, the terms of each forward that rings beside other branches (parallel_forwards.py)
PARALLEL_FORWARDS_FIELD: Final = _declare(b"parallel", BYTES, MergeRule.WINNER)
TRANSFERRED_BY_FIELD: Final = _declare(b"transferred_by", BYTES, MergeRule.WINNER)  # user@domain of the transferor
# user@domain of the transferor, if that is known to be a local user
TRANSFEROR_FIELD: Final = _declare(b"transferor", BYTES, MergeRule.WINNER)
# a line for each local user to whom the call was addressed (call_accounts.py)
CALLEES_FIELD: Final = _declare(b"callees", BYTES, MergeRule.WINNER)
# set if the caller has withheld its number, and the server has rejected the call
WITHHELD_FIELD: Final = _declare(b"withheld", MARK, MergeRule.WINNER)
# the names of the gateways that were tried
GATEWAYS_TRIED_FIELD: Final = _declare(b"gateways", BYTES, MergeRule.WITH_2XX)
# the number as sent, unless the callee is a registered phone
CALLED_NUMBER_FIELD: Final = _declare(b"number", BYTES, MergeRule.WITH_2XX)
# the AoR of the binding that answered, if it differs from To or the leg is marked as external
ANSWERED_BY_FIELD: Final = _declare(b"answered_by", BYTES, MergeRule.WITH_2XX)
INVOICE_NUMBERS_FIELD: Final = _declare(b"invoice", BYTES, MergeRule.WITH_2XX)  # see invoice_numbers.py
# the AoR whose contact answered, whatever To is
CALLED_USER_FIELD: Final = _declare(b"called", BYTES, MergeRule.WITH_2XX)
# set for an emergency number, and for an anchored call with any mark of an emergency
EMERGENCY_FIELD: Final = _declare(b"sos", MARK, MergeRule.WINNER)
REMOTE_PHONES_FIELD: Final = _declare(b"remote", BYTES, MergeRule.WINNER)  # see remote_phones.py
TRUNKS_FIELD: Final = _declare(b"trunks", BYTES, MergeRule.WINNER)  # how to reach the gateways (trunk.py)
ATTEST_FIELD: Final = _declare(b"attest", BYTES, MergeRule.WINNER)  # the STIR/SHAKEN attestation level
ORIGID_FIELD: Final = _declare(b"origid", BYTES, MergeRule.WINNER)  # the STIR/SHAKEN origination identifier
VERSTAT_FIELD: Final = _declare(b"verstat", BYTES, MergeRule.WINNER)  # the result of the STIR/SHAKEN verification
# the identity and privacy headers of each party
IDENTITY_HEADERS_FIELD: Final = _declare(b"identity", BYTES, MergeRule.WINNER)
CHARGES_FIELD: Final = _declare(b"charges", BYTES, MergeRule.HIGHEST)  # the price of each attempt (charge.py)
RESERVATION_FIELD: Final = _declare(b"reserved", BYTES, MergeRule.HIGHEST)  # see reservation.py

# How the call ended
# the source of the rejection (rejection_sources.py)
REJECTED_BY_FIELD: Final = _declare(b"refuser", BYTES, MergeRule.WINNER)
REJECTION_PHRASE_FIELD: Final = _declare(b"phrase", BYTES, MergeRule.WINNER)  # the reason phrase of the rejection
# the cause of the failure, if the rejection's source does not imply it
CAUSE_FIELD: Final = _declare(b"cause", BYTES, MergeRule.WINNER)
# the Reason and Warning headers of the failure response
FAILURE_DETAILS_FIELD: Final = _declare(b"details", BYTES, MergeRule.WINNER)
FAILED_ATTEMPTS_FIELD: Final = _declare(b"attempts", BYTES, MergeRule.WINNER)  # JSON, as in the CDR
# the Reason header of the caller's BYE or CANCEL
CALLER_REASON_FIELD: Final = _declare(b"caller_reason", BYTES, MergeRule.WINNER)
# the Reason header of the callee's BYE
CALLEE_REASON_FIELD: Final = _declare(b"callee_reason", BYTES, MergeRule.WINNER)
BYE_RETRIES_FIELD: Final = _declare(b"retries", BYTES, MergeRule.WINNER)  # see `ByeRetries`
LAST_SEEN_FIELD: Final = _declare(b"seen", BYTES, MergeRule.HIGHEST)  # see last_seen.py
# the milliseconds from the answer until `mark_call_abandoned`, so that a step of the system clock does not affect it
END_REQUESTED_FIELD: Final = _declare(b"end_requested", INTEGER, MergeRule.WINNER)
# the milliseconds by which the answer may have been earlier, through a peer (answer_margin.py)
ANSWER_MARGIN_FIELD: Final = _declare(b"margin", INTEGER, MergeRule.WITH_ANSWER_TIME)
# the From tag of a BYE that has overtaken its sender's first To tag
STRAY_BYE_FIELD: Final = _declare(b"stray_bye", BYTES, MergeRule.WINNER)

# The total adjustment of the system clock at each of the call's times (clock_steps.py)
CLOCK_ADJUSTMENT_AT_CALL_START_FIELD: Final = _declare(b"start_step", BYTES, MergeRule.WINNER)
CLOCK_ADJUSTMENT_AT_CALL_ANSWER_FIELD: Final = _declare(b"answer_step", BYTES, MergeRule.WITH_ANSWER_TIME)
CLOCK_ADJUSTMENT_AT_CALL_END_FIELD: Final = _declare(b"end_step", BYTES, MergeRule.WITH_END_TIME)

# What another worker or node needs to continue the call
# the INVITE and its branches, until the final response
SETUP_STATE_FIELD: Final = _declare(b"branches", BYTES, MergeRule.WITH_2XX)
# the failure response and its destination
FAILURE_RESPONSE_FIELD: Final = _declare(b"response", BYTES, MergeRule.WINNER)
# the CANCELs of the branches that may still ring
PENDING_CANCELS_FIELD: Final = _declare(b"cancels", BYTES, MergeRule.WINNER)
# the Unix time of a party's last BYE, with a mark once that has its final response
PENDING_BYE_FIELD: Final = _declare(b"bye", BYTES, MergeRule.HIGHEST)
# set if the parties may use the Record-Route of a failed node
ANY_DIALOG_ID_FIELD: Final = _declare(b"any_did", MARK, MergeRule.WINNER)
# set if two nodes have each anchored the INVITE
ROUTED_TWICE_FIELD: Final = _declare(b"twice", MARK, MergeRule.EITHER_IF_ANCHORED)
ADDRESS_CHANGES_FIELD: Final = _declare(b"readdressed", BYTES, MergeRule.WINNER)  # see reachability.py
# since when pings to the callee and to the caller have been undeliverable
UNREACHABLE_FIELD: Final = _declare(b"unreachable", BYTES, MergeRule.WINNER)
PING_SUPPORT_FIELD: Final = _declare(b"pingable", BYTES, MergeRule.WINNER)  # see ping_support.py

# Topology hiding, and this server's own requests
# an entry per callee tag, and one with an empty name for all callees
TOPOLOGY_HIDING_FIELD: Final = _declare(b"hidden", BYTES, MergeRule.WINNER)
# the Call-ID that callees see, if it was rewritten
CALLEE_CALL_ID_FIELD: Final = _declare(b"call_id", BYTES, MergeRule.WINNER)
LAST_REINVITE_FIELD: Final = _declare(b"asked", BYTES, MergeRule.WINNER)  # the last re-INVITE, in B2BUA mode
SESSION_TIMERS_FIELD: Final = _declare(b"timers", BYTES, MergeRule.WINNER)  # those of both legs (see `SessionTimer`)
AGREED_TIMER_FIELD: Final = _declare(b"se", BYTES, MergeRule.WINNER)  # see `AgreedTimer`
# the o= line that was last sent to each party
SDP_ORIGINS_FIELD: Final = _declare(b"origins", BYTES, MergeRule.WITH_MOVE)
# for each party, the CSeq of this server's last re-INVITE without SDP, whose 2xx needs an answer in the ACK
SOLICITED_OFFERS_FIELD: Final = _declare(b"solicited", BYTES, MergeRule.WINNER)
# the CSeq and SDP of the ACKs that another worker or node could not derive from a retransmitted 2xx
OWN_ACKS_FIELD: Final = _declare(b"acks", BYTES, MergeRule.WINNER)
CSEQ_GAPS_FIELD: Final = _declare(b"gaps", BYTES, MergeRule.WINNER)  # see cseq_shift.py
# for each party, the CSeq with which its last BYE arrived, and the raised one with which it was forwarded
BYE_CSEQS_FIELD: Final = _declare(b"bye_cseqs", BYTES, MergeRule.WINNER)
DEPENDENT_LEGS_FIELD: Final = _declare(b"legs", BYTES, MergeRule.WINNER)  # the keys of the calls that end with this one

# Transfers and parking (bridge.py)
# which party has left, and the call that is bridged in its place
BRIDGE_FIELD: Final = _declare(b"joined", BYTES, MergeRule.WINNER)
TRANSFER_FIELD: Final = _declare(b"plan", BYTES, MergeRule.WITH_TRANSFER)  # the transfer in progress
TRANSFER_COUNT_FIELD: Final = _declare(b"plans", INTEGER, MergeRule.WITH_TRANSFER)  # the transfers begun so far
PARKING_FIELD: Final = _declare(b"parked", BYTES, MergeRule.WINNER)  # see `ParkingState`

# Media and recording
MEDIA_SESSION_FIELD: Final = _declare(b"media", BYTES, MergeRule.WITH_SDP_ANSWER)  # see `MediaSession`
# the node that last moved the media
MEDIA_NODE_FIELD: Final = _declare(b"media_node", INTEGER, MergeRule.WITH_SDP_ANSWER)
MEDIA_MOVE_FIELD: Final = _declare(b"move", BYTES, MergeRule.WITH_SDP_ANSWER)  # see `MediaMove`
MEDIA_BEFORE_MOVE_FIELD: Final = _declare(b"before_move", BYTES, MergeRule.WITH_SDP_ANSWER)  # the session to return to
# the INVITE whose SDP answer an UPDATE has replaced
EARLY_MOVE_FIELD: Final = _declare(b"early_move", BYTES, MergeRule.WINNER)
# the latest in-dialog transactions whose 2xx had an SDP
SDP_EXCHANGES_FIELD: Final = _declare(b"exchanges", BYTES, MergeRule.WINNER)
MEDIA_SUMMARY_FIELD: Final = _declare(b"moved", BYTES, MergeRule.WITH_MOVE)  # the moves, as the history shows them
MEDIA_STATS_FIELD: Final = _declare(b"heard", BYTES, MergeRule.WITH_MOVE)  # JSON, as `media` in the CDR
# the party that has yet to get the real session again
UNFINISHED_REMEDY_FIELD: Final = _declare(b"remedy", BYTES, MergeRule.WINNER)
# the addresses from which the parties' RTP came
NAT_MAPPINGS_FIELD: Final = _declare(b"rtp_sources", BYTES, MergeRule.WINNER)
RECORDING_FIELD: Final = _declare(b"siprec", BYTES, MergeRule.WINNER)  # see recording.py
RECORDER_FIELD: Final = _declare(b"recorder", BYTES, MergeRule.WINNER)  # in the record of a dialog with a recorder
