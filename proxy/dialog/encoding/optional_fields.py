"""The optional fields of the dialog record: the name under which each is stored, and how replicas merge it.

A missing field reads as empty. Released versions know these names, so none may change. A version preserves the fields
that it does not know, and merges them as `MergeRule.WINNER`.
"""

from __future__ import annotations

from enum import Enum
from typing import Final


class MergeRule(Enum):
    """When a merged record takes a field from the replica that loses (replica_merge.py)."""

    WINNER = 0  # never
    WITH_2XX = 1  # if only the loser has seen the callee's 2xx
    WITH_SDP_ANSWER = 2  # likewise, unless the winner has begun a move or handled a later request
    WITH_TRANSFER = 3  # if only the loser has seen the running transfer begin
    WITH_ANSWER_TIME = 4  # if the call gets the loser's answer time
    WITH_END_TIME = 5  # if the call ends by a BYE that only the loser has seen
    EITHER = 6  # if only the loser has it, until the CDR is written
    WITH_MOVE = 7  # if both have seen the 2xx, and only the loser has moved the media; so do those of `WITH_SDP_ANSWER`
    LATEST = 8  # if its decimal time is later, or is the same and has a mark after a space


MERGE_RULE_BY_FIELD: Final[dict[bytes, MergeRule]] = {}


def _declare(name: bytes, rule: MergeRule = MergeRule.WINNER) -> bytes:
    assert name not in MERGE_RULE_BY_FIELD, name
    MERGE_RULE_BY_FIELD[name] = rule
    return name


def list_fields_merged(rule: MergeRule) -> tuple[bytes, ...]:
    """Return the names of the fields that have this merge rule."""
    return tuple(name for name, own_rule in MERGE_RULE_BY_FIELD.items() if own_rule is rule)


# Who calls, who pays, and how the call was routed
CALLER_ACCOUNT_FIELD: Final = _declare(b"account")  # the caller's user@domain, if From does not show it
FORWARDED_BY_FIELD: Final = _declare(b"forwarded_by")  # user@domain of the user who forwarded the call
FORWARDS_FIELD: Final = _declare(b"forwards")  # an entry per forward, with JSON as in the CDR
# an entry per forward: the maximum duration in 4 bytes, and then the profiles
STATE_BEFORE_FORWARD_FIELD: Final = _declare(b"before_forward")
TRANSFERRED_BY_FIELD: Final = _declare(b"transferred_by")  # user@domain of the transferor
GATEWAYS_TRIED_FIELD: Final = _declare(b"gateways", MergeRule.WITH_2XX)  # the names of the gateways that were tried
# the number as sent, unless the callee is a registered phone
CALLED_NUMBER_FIELD: Final = _declare(b"number", MergeRule.WITH_2XX)
# the AoR of the binding that answered, if it differs from To or the leg is marked as external
ANSWERED_BY_FIELD: Final = _declare(b"answered_by", MergeRule.WITH_2XX)
INVOICE_NUMBERS_FIELD: Final = _declare(b"invoice", MergeRule.WITH_2XX)  # see invoice_numbers.py
CALLED_USER_FIELD: Final = _declare(b"called", MergeRule.WITH_2XX)  # the AoR whose contact answered, whatever To is
# set for an emergency number, and for an anchored call with any mark of an emergency
EMERGENCY_FIELD: Final = _declare(b"sos")
REMOTE_PHONES_FIELD: Final = _declare(b"remote")  # see remote_phones.py
TRUNKS_FIELD: Final = _declare(b"trunks")  # how to reach the gateways (trunk.py)
ATTEST_FIELD: Final = _declare(b"attest")  # the STIR/SHAKEN attestation level
ORIGID_FIELD: Final = _declare(b"origid")  # the STIR/SHAKEN origination identifier
VERSTAT_FIELD: Final = _declare(b"verstat")  # the result of the STIR/SHAKEN verification
IDENTITY_HEADERS_FIELD: Final = _declare(b"identity")  # the identity and privacy headers of each party

# How the call ended
REJECTED_BY_FIELD: Final = _declare(b"refuser")  # the source of the rejection (rejection_sources.py)
REJECTION_PHRASE_FIELD: Final = _declare(b"phrase")  # the reason phrase of the rejection
CAUSE_FIELD: Final = _declare(b"cause")  # the cause of the failure, if the rejection's source does not imply it
FAILURE_DETAILS_FIELD: Final = _declare(b"details")  # the Reason and Warning headers of the failure response
FAILED_ATTEMPTS_FIELD: Final = _declare(b"attempts")  # JSON, as in the CDR
CALLER_REASON_FIELD: Final = _declare(b"caller_reason")  # the Reason header of the caller's BYE or CANCEL
CALLEE_REASON_FIELD: Final = _declare(b"callee_reason")  # the Reason header of the callee's BYE
BYE_RETRIES_FIELD: Final = _declare(b"retries")  # see `ByeRetries`
LAST_SEEN_FIELD: Final = _declare(b"seen", MergeRule.LATEST)  # see last_seen.py
# the milliseconds from the answer until `mark_call_abandoned`, so that a step of the system clock does not affect it
END_REQUESTED_FIELD: Final = _declare(b"end_requested")
# the milliseconds by which the answer may have been earlier, through a peer (answer_margin.py)
ANSWER_MARGIN_FIELD: Final = _declare(b"margin", MergeRule.WITH_ANSWER_TIME)
STRAY_BYE_FIELD: Final = _declare(b"stray_bye")  # the From tag of a BYE that has overtaken its sender's first To tag

# The total adjustment of the system clock at each of the call's times (clock_steps.py)
CLOCK_ADJUSTMENT_AT_CALL_START_FIELD: Final = _declare(b"start_step")
CLOCK_ADJUSTMENT_AT_CALL_ANSWER_FIELD: Final = _declare(b"answer_step", MergeRule.WITH_ANSWER_TIME)
CLOCK_ADJUSTMENT_AT_CALL_END_FIELD: Final = _declare(b"end_step", MergeRule.WITH_END_TIME)

# What another worker or node needs to continue the call
# the INVITE and its branches, until the final response
SETUP_STATE_FIELD: Final = _declare(b"branches", MergeRule.WITH_2XX)
FAILURE_RESPONSE_FIELD: Final = _declare(b"response")  # the failure response and its destination
PENDING_CANCELS_FIELD: Final = _declare(b"cancels")  # the CANCELs of the branches that may still ring
# the Unix time of a party's last BYE, with a mark once that has its final response
PENDING_BYE_FIELD: Final = _declare(b"bye", MergeRule.LATEST)
ANY_DIALOG_ID_FIELD: Final = _declare(b"any_did")  # set if the parties may use the Record-Route of a failed node
ROUTED_TWICE_FIELD: Final = _declare(b"twice", MergeRule.EITHER)  # set if two nodes have each anchored the INVITE
ADDRESS_CHANGES_FIELD: Final = _declare(b"readdressed")  # see reachability.py
# since when pings to the callee and to the caller have been undeliverable
UNREACHABLE_FIELD: Final = _declare(b"unreachable")
PING_SUPPORT_FIELD: Final = _declare(b"pingable")  # see ping_support.py

# Topology hiding, and this server's own requests
# an entry per callee tag, and one with an empty name for all callees
TOPOLOGY_HIDING_FIELD: Final = _declare(b"hidden")
CALLEE_CALL_ID_FIELD: Final = _declare(b"call_id")  # the Call-ID that callees see, if it was rewritten
LAST_REINVITE_FIELD: Final = _declare(b"asked")  # the last re-INVITE, in B2BUA mode
SESSION_TIMERS_FIELD: Final = _declare(b"timers")  # those of both legs (see `SessionTimer`)
AGREED_TIMER_FIELD: Final = _declare(b"se")  # see `AgreedTimer`
SDP_ORIGINS_FIELD: Final = _declare(b"origins", MergeRule.WITH_MOVE)  # the o= line that was last sent to each party
# for each party, the CSeq of this server's last re-INVITE without SDP, whose 2xx needs an answer in the ACK
SOLICITED_OFFERS_FIELD: Final = _declare(b"solicited")
# the CSeq and SDP of the ACKs that another worker or node could not derive from a retransmitted 2xx
OWN_ACKS_FIELD: Final = _declare(b"acks")
CSEQ_GAPS_FIELD: Final = _declare(b"gaps")  # see cseq_shift.py
# for each party, the CSeq with which its last BYE arrived, and the raised one with which it was forwarded
BYE_CSEQS_FIELD: Final = _declare(b"bye_cseqs")
DEPENDENT_LEGS_FIELD: Final = _declare(b"legs")  # the keys of the calls that end with this one

# Transfers and parking (bridge.py)
BRIDGE_FIELD: Final = _declare(b"joined")  # which party has left, and the call that is bridged in its place
TRANSFER_FIELD: Final = _declare(b"plan", MergeRule.WITH_TRANSFER)  # the transfer in progress
TRANSFER_COUNT_FIELD: Final = _declare(b"plans", MergeRule.WITH_TRANSFER)  # the transfers begun so far, in decimal
PARKING_FIELD: Final = _declare(b"parked")  # see `ParkingState`

# Media and recording
MEDIA_SESSION_FIELD: Final = _declare(b"media", MergeRule.WITH_SDP_ANSWER)  # see `MediaSession`
MEDIA_NODE_FIELD: Final = _declare(b"media_node", MergeRule.WITH_SDP_ANSWER)  # the node that last moved the media
MEDIA_MOVE_FIELD: Final = _declare(b"move", MergeRule.WITH_SDP_ANSWER)  # see `MediaMove`
MEDIA_BEFORE_MOVE_FIELD: Final = _declare(b"before_move", MergeRule.WITH_SDP_ANSWER)  # the session to return to
EARLY_MOVE_FIELD: Final = _declare(b"early_move")  # the INVITE whose SDP answer an UPDATE has replaced
SDP_EXCHANGES_FIELD: Final = _declare(b"exchanges")  # the latest in-dialog transactions whose 2xx had an SDP
MEDIA_SUMMARY_FIELD: Final = _declare(b"moved", MergeRule.WITH_MOVE)  # the moves, as the history shows them
MEDIA_STATS_FIELD: Final = _declare(b"heard", MergeRule.WITH_MOVE)  # JSON, as `media` in the CDR
UNFINISHED_REMEDY_FIELD: Final = _declare(b"remedy")  # the party that has yet to get the real session again
NAT_MAPPINGS_FIELD: Final = _declare(b"rtp_sources")  # the addresses from which the parties' RTP came
RECORDING_FIELD: Final = _declare(b"siprec")  # see recording.py
RECORDER_FIELD: Final = _declare(b"recorder")  # in the record of a dialog with a recorder
