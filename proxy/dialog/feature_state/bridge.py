"""Bridge, transfer and parking state stored in a dialog record.

A call has two ends, the caller's and a callee's. An end is *vacant* once its party has left or been
transferred away. Two calls that each have a vacant end can be bridged: messages from the remaining
party of one call then go to the remaining party of the other.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import Field, dataclass, fields
from enum import Enum
from functools import cache, lru_cache
from operator import attrgetter
from typing import Any, ClassVar, Final, NamedTuple, Self

from proxy.shm.named_values import decode_pairs, encode_pairs


class CallPartyReference(NamedTuple):
    """A reference to one party's end of a call: the caller's or the callee's.

    `dialog_key` and `dialog_id` identify the dialog record, and `callee_tag` is the To tag of the
    callee leg.
    """

    dialog_key: bytes
    dialog_id: bytes
    callee_tag: bytes
    is_caller: bool

    @property
    def opposite_party(self) -> CallPartyReference:
        """The `CallPartyReference` of the other party in this call: the callee if this one is the
        caller, and the caller otherwise.
        """
        return self._replace(is_caller=not self.is_caller)


@dataclass(slots=True)
class SerializableDialogData:
    """Base class of the dataclasses that are serialized as name/value pairs inside a dialog record."""

    # Field name -> name in the stored record, where they differ. Stored names never change,
    # because other versions read them during an upgrade and in a cluster.
    STORED_NAME_BY_FIELD: ClassVar[dict[str, str]] = {}

    @classmethod
    @cache
    def _stored_fields(cls) -> dict[bytes, Field[Any]]:
        return {cls.STORED_NAME_BY_FIELD.get(item.name, item.name).encode(): item for item in fields(cls)}

    @classmethod
    @cache
    def _values_getter(cls) -> Callable[[SerializableDialogData], tuple[Any, ...]]:
        return attrgetter(*(item.name for item in fields(cls)))

    def encode(self) -> bytes:
        """Serialize the fields as name/value pairs, omitting empty ones."""
        values = zip(self._stored_fields(), self._values_getter()(self), strict=True)
        return encode_pairs([(key, item if isinstance(item, bytes) else b"%d" % item) for key, item in values if item])

    @classmethod
    def decode(cls, data: bytes) -> Self:
        """Parse serialized name/value pairs, ignoring fields added by later versions."""
        return cls(*cls._decode_values(data))

    @classmethod
    @lru_cache(maxsize=256)  # one step of a call reads the same state many times
    def _decode_values(cls, data: bytes) -> tuple[Any, ...]:
        field_by_name = cls._stored_fields()
        values: dict[str, Any] = {}
        for key, value in decode_pairs(data):
            if field := field_by_name.get(key):
                values[field.name] = value if field.type == "bytes" else int(value)
        return cls._values_getter()(cls(**values))


@dataclass(slots=True)
class Bridge(SerializableDialogData):
    """The stored link from one call to the call that it is bridged with, for example by a transfer.

    One party has left each of the two calls, and messages are passed between the two parties that
    remain. The fields identify the other call, and say for both calls whether the caller or the
    callee has left.
    """

    callee_tag: bytes = b""  # callee tag of the dialog that a party has left
    has_caller_left: int = 0  # 1 if the caller is the party that has left
    bridged_dialog_key: bytes = b""  # key of the bridged call; empty if there is none yet
    bridged_dialog_id: bytes = b""
    bridged_callee_tag: bytes = b""
    has_bridged_caller_left: int = 0
    bridged_unique_dialog_id: bytes = b""  # `DialogRecord.unique_dialog_id` of the bridged call
    transfer_dialog_key: bytes = b""  # key of the call whose transfer involves this call

    STORED_NAME_BY_FIELD: ClassVar[dict[str, str]] = {
        "callee_tag": "tag",
        "has_caller_left": "is_caller",
        "bridged_dialog_key": "key",
        "bridged_dialog_id": "did",
        "bridged_callee_tag": "other_tag",
        "has_bridged_caller_left": "other_is_caller",
        "bridged_unique_dialog_id": "call",
        "transfer_dialog_key": "asked_in",
    }

    @property
    def bridged_call_reference(self) -> CallPartyReference | None:
        """A reference to the call that this one is bridged to, or None if there is none.

        The reference identifies the party that has left that call, not the party that remains.
        """
        if not self.bridged_dialog_key:
            return None
        return CallPartyReference(
            self.bridged_dialog_key, self.bridged_dialog_id, self.bridged_callee_tag, bool(self.has_bridged_caller_left)
        )


class TransferRequest(Enum):
    """A request that a transfer sends, with the field of `TransferState` that stores its CSeq."""

    ASK_TRANSFEREE = "interim_ack_cseq"
    DIVERT_TRANSFEREE = "moh_reinvite_cseq"
    CONNECT_TRANSFEREE = "transferee_reinvite_cseq"  # in a consultation call, it asks the target for an offer
    UPDATE_TARGET = "target_reinvite_cseq"
    HOLD_TRANSFEROR = "transferor_hold_cseq"
    ASK_TRANSFEROR = "transferor_reinvite_cseq"
    OFFER_TO_TRANSFEROR = "transferor_offer_cseq"
    RECONNECT_TRANSFEREE = "transferee_reconnect_cseq"
    CONFIRM_TARGET = "target_ack_cseq"
    CONFIRM_FIRST_PARTY = "first_party_ack_cseq"


class TransfereeState(Enum):
    """Where a transferee's media goes until it is connected to the transfer target."""

    WITH_TRANSFEROR = 1
    OFFERING = 2  # it has been asked for an offer, which has no answer yet
    DIVERTED = 3  # to hold, music or the target; if the transfer fails, it must be reconnected


@dataclass(slots=True)
class TransferState(SerializableDialogData):
    """The state of a call transfer in progress, stored with the call in which it was requested."""

    step: bytes = b""
    refer_request: bytes = b""  # the REFER as received, or the first INVITE of a click-to-dial
    refer_source: bytes = b""  # source of the REFER, as a sockaddr
    refer_listener_id: int = 0
    refer_cseq: int = 0  # CSeq of the REFER
    callee_tag: bytes = b""  # callee tag of the REFER's dialog
    transferor_is_caller: int = 0  # 1 if the caller sent the REFER
    billed_user: bytes = b""  # the billed user: name, realm and domain, separated by zero bytes
    cancels_on_transferor_hangup: int = 0  # cancel the new call if the transferor hangs up
    has_transferor_left: int = 0  # the transferor has hung up
    is_call_ending: int = 0  # the call is ending, but the BYE has no response yet
    suppress_notify: int = 0  # send no NOTIFY (RFC 4488)
    final_notify_only: int = 0  # send only the final NOTIFY
    sends_bye_to_transferor: int = 0  # send BYE to the transferor at once
    failure_reason: bytes = b""  # why the transfer failed
    last_notify_status: bytes = b""  # status code and reason phrase in the last NOTIFY
    notify_cseq: int = 0  # CSeq of that NOTIFY
    sdp_offered_to_target: bytes = b""  # the transferee's SDP as offered to the transfer target
    # the transferee's changed SDP, sent to the target in a re-INVITE
    transferee_updated_sdp: bytes = b""
    target_reinvite_cseq: int = 0
    needs_transferee_offer: int = 0  # ask the transferee for an SDP offer
    target: bytes = b""  # the transfer target
    replaces_header: bytes = b""  # the target's dialog to replace (Replaces)
    target_call_key: bytes = b""  # key of the call to the target
    target_call_callee_tag: bytes = b""  # callee tag in the call to the target
    is_attended: int = 0  # attended transfer: the call to the target already existed
    target_is_caller: int = 0  # the transferor was the callee of that call
    target_sdp: bytes = b""  # the target's SDP offer or answer
    target_ack_cseq: int = 0
    transferee_reinvite_cseq: int = 0
    transferee_sdp: bytes = b""  # the transferee's SDP answer, which is the body of the ACK
    internal_start_attempt_count: int = 0  # number of times started without an external REFER
    control_command: bytes = b""  # the control command that requested the transfer, if no party did
    # the follow-up transfer, when connecting two parties that are in no call
    follow_up_transfer: bytes = b""
    interim_answer_sdp: bytes = b""  # interim SDP answer sent to the transferee in an ACK
    interim_ack_cseq: int = 0
    moh_uri: bytes = b""  # URI of the music on hold source for the transferee
    moh_call_key: bytes = b""  # key of the transferee's music on hold call
    moh_reinvite_cseq: int = 0
    transferor_reinvite_cseq: int = 0
    transferee_reconnect_cseq: int = 0
    transferor_hold_cseq: int = 0
    moh_offer_sdp: bytes = b""  # the SDP offer that connected the transferee to the music
    # header line that names the transferee to a consulted target
    connected_identity_header: bytes = b""
    # send `transferee_updated_sdp` to the consulted target instead of asking it for an offer
    sends_offer_to_target: int = 0
    accepted_target_sdp: bytes = b""  # the target's SDP that the transferee has already answered
    sdp_renegotiation_count: int = 0  # times that a party has changed its SDP during this transfer
    transferor_offer_cseq: int = 0
    first_party_ack_cseq: int = 0
    refer_to_headers: bytes = b""  # header lines from the Refer-To URI, for the INVITE to the target
    transferee_name: bytes = b""  # name and URI under which the target sees the transferee, if no REFER says

    STORED_NAME_BY_FIELD: ClassVar[dict[str, str]] = {
        "refer_request": "refer",
        "refer_source": "source",
        "refer_listener_id": "listener",
        "refer_cseq": "number",
        "callee_tag": "tag",
        "transferor_is_caller": "is_caller",
        "billed_user": "user",
        "cancels_on_transferor_hangup": "cancels",
        "has_transferor_left": "left",
        "is_call_ending": "hung_up",
        "suppress_notify": "silent",
        "final_notify_only": "brief",
        "sends_bye_to_transferor": "dismisses",
        "failure_reason": "outcome",
        "last_notify_status": "told",
        "notify_cseq": "told_as",
        "sdp_offered_to_target": "offered",
        "transferee_updated_sdp": "said",
        "target_reinvite_cseq": "agreed_as",
        "needs_transferee_offer": "asks",
        "replaces_header": "replaces",
        "target_call_key": "new",
        "target_call_callee_tag": "callee",
        "is_attended": "is_known",
        "target_is_caller": "open_callee",
        "target_sdp": "offer",
        "target_ack_cseq": "acked_as",
        "transferee_reinvite_cseq": "moved_as",
        "transferee_sdp": "answer",
        "internal_start_attempt_count": "tries",
        "control_command": "command",
        "follow_up_transfer": "then",
        "interim_answer_sdp": "held",
        "interim_ack_cseq": "held_as",
        "moh_uri": "music",
        "moh_call_key": "waits",
        "moh_reinvite_cseq": "brought_as",
        "transferor_reinvite_cseq": "asked_as",
        "transferee_reconnect_cseq": "returned_as",
        "transferor_hold_cseq": "held_off_as",
        "moh_offer_sdp": "brought",
        "connected_identity_header": "connected_line",
        "sends_offer_to_target": "target_needs_offer",
        "sdp_renegotiation_count": "renegotiations",
    }

    @property
    def target_endpoint(self) -> CallPartyReference:
        """A reference to the transfer target's end of the call that was placed to that target."""
        return CallPartyReference(self.target_call_key, b"", self.target_call_callee_tag, bool(self.target_is_caller))

    @property
    def has_transferor_and_transferee(self) -> bool:
        """True if neither the transferor nor the transferee has hung up."""
        return not self.has_transferor_left and not self.is_call_ending

    @property
    def transferee_state(self) -> TransfereeState:
        """What this transfer has done to the transferee's session."""
        if self.interim_ack_cseq and not self.interim_answer_sdp:
            return TransfereeState.OFFERING
        is_diverted = self.moh_reinvite_cseq or self.interim_ack_cseq
        return TransfereeState.DIVERTED if is_diverted else TransfereeState.WITH_TRANSFEROR

    @property
    def reinvite_cseqs(self) -> list[int]:
        """The CSeqs of the re-INVITEs that another worker may repeat."""
        return [getattr(self, request.value) for request in TransferRequest if not request.name.startswith("CONFIRM")]

    def has_replaced_consultation_caller(self, consultation_call_key: bytes) -> bool:
        """Return True if this attended transfer has succeeded and the transferor was the caller in
        the consultation call.

        The consultation call is the call between the transferor and the transfer target, and
        `consultation_call_key` is its dialog key. The transferee has then replaced that call's
        caller, who only has to hang up.
        """
        return (
            self.step == STEP_CALLS_BRIDGED
            and self.target_call_key == consultation_call_key
            and bool(self.transferor_is_caller)
        )

    def transferor_endpoint(self, dialog_key: bytes) -> CallPartyReference:
        """Return a reference to the transferor's end of the call `dialog_key`, in which it sent the REFER."""
        return CallPartyReference(dialog_key, b"", self.callee_tag, bool(self.transferor_is_caller))


@dataclass(slots=True)
class ParkingState(SerializableDialogData):
    """The parking state stored in the dialog record of a parked call, or of the call that retrieves one.

    The callee of such a call is this server itself or a music on hold source.
    """

    local_to_tag: bytes = b""  # our To tag; empty if another UA is the callee
    slot: bytes = b""  # the parking slot, as user@domain
    recall_after_s: int = 0  # time until each recall
    expires_at: int = 0
    recall_uri: bytes = b""  # URI to call on recall
    retrieved_call_key: bytes = b""  # key of the parked call that this caller retrieves
    offer_sdp: bytes = b""  # the caller's SDP offer, if it has already been sent an answer
    answer_sdp: bytes = b""  # the SDP answer sent to the caller
    # header line that names the parked party to the retrieving one
    connected_identity_header: bytes = b""
    # set if the retrieved call is a consultation call, in which this caller replaces the transferor
    consultation_callee_tag: bytes = b""
    replaces_caller: int = 0

    STORED_NAME_BY_FIELD: ClassVar[dict[str, str]] = {
        "local_to_tag": "tag",
        "consultation_callee_tag": "consultation_tag",
        "replaces_caller": "replaces_caller",
        "slot": "place",
        "recall_after_s": "seconds",
        "expires_at": "until",
        "recall_uri": "back_to",
        "retrieved_call_key": "wanted",
        "offer_sdp": "offer",
        "answer_sdp": "told",
        "connected_identity_header": "connected_line",
    }


# Transfer steps, in order. `STEP_REQUESTING_SDP_OFFER` is the step of the call whose party is asked
# for an offer.
STEP_REQUESTING_SDP_OFFER: Final = b"offering"
STEP_TRANSFEREE_NOT_YET_CALLED: Final = b"starting"  # the transferee has yet to be called
STEP_CALLING_TARGET: Final = b"calling"
# waiting for the offer of an already consulted target
STEP_AWAITING_TARGET_OFFER: Final = b"asking"
STEP_REINVITING_TRANSFEREE: Final = b"moving"
STEP_REINVITING_TARGET: Final = b"agreeing"  # the target is sent the transferee's changed SDP
STEP_BRIDGING_CALLS: Final = b"joining"  # both have accepted; the records are being updated
STEP_CALLS_BRIDGED: Final = b"joined"
STEP_TRANSFER_FAILED: Final = b"failed"
# the steps that exchange SDP between the parties
SDP_RENEGOTIATION_STEPS: Final = (STEP_REINVITING_TRANSFEREE, STEP_REINVITING_TARGET, STEP_BRIDGING_CALLS)
