"""What a feature asks of a `Leg`, and the one result that it gets."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, IntEnum
from typing import NamedTuple

from proxy.dialog.feature_state.bridge import CallPartyReference
from proxy.features.uac.sdp_path import DIRECT_PATH, SdpPath


class LegState(Enum):
    """The state of the offer/answer exchange that this server has started with a party."""

    IDLE = 1
    PENDING = 2  # it waits for the party's response or for a media relay
    BACKING_OFF = 3  # the request is sent again after glare
    AWAITING_ANSWER = 4  # the party has made an offer in its 2xx, and waits for `Leg.answer`


class Urgency(IntEnum):
    """The order in which waiting changes are sent; the highest goes first."""

    NORMAL = 1
    RESTORES_AUDIO = 2


class Outcome(Enum):
    """How a request has ended."""

    ACCEPTED = 1
    REJECTED = 2
    BUSY = 3  # another exchange was in its way; try again after `Result.retry_after_s`
    TIMED_OUT = 4  # the party may still have accepted it
    UNDELIVERABLE = 5  # no address or connection of the party works
    NOT_SENT = 6  # the call has ended, the step is obsolete, or no media relay has accepted the SDP


class Result(NamedTuple):
    """The result of `Leg.invite` or `Leg.modify`."""

    outcome: Outcome
    status: int = 0  # of the final response; 0 if there is none
    reason: bytes = b""
    sdp: bytes = b""  # the party's answer or offer, as received in its 2xx
    relayed_sdp: bytes = b""  # that SDP at the end of the change's `path`
    retry_after_s: float = 0.0
    callee: CallPartyReference = CallPartyReference(b"", b"", b"", False)  # the one that has answered `Leg.invite`

    @property
    def status_line(self) -> bytes:
        """The status code and reason phrase with which to report the result."""
        if self.status:
            return b"%d %b" % (self.status, self.reason)
        return b"481 Call/Transaction Does Not Exist" if self.outcome is Outcome.NOT_SENT else b"408 Request Timeout"

    @property
    def refuses_to_offer(self) -> bool:
        """True if a party that was asked for an offer has made none, but might accept one."""
        return not self.sdp and self.status not in (0, 401, 407, 408, 481, 491)


class StoredStep:
    """The place of one request in a feature's stored state. This base class stores nothing.

    A worker that finds a CSeq there repeats that request, which the party sees as a retransmission (rule R33).
    """

    def load(self) -> int:
        """Return the request's CSeq; 0 if it has not been sent."""
        return 0

    def store(self, cseq: int) -> bool:
        """Store the CSeq before the request is sent. Return False if it is not stored."""
        return True

    def store_answer(self, sdp: bytes) -> bool:
        """Store the answer to the party's offer before it is sent. Return False if it is not stored."""
        return True

    def may_send(self) -> bool:
        """Return False if the request has become obsolete while it waited."""
        return True

    def is_abandoned(self) -> bool:
        """Return True if the feature will never answer the party's offer."""
        return False


UNSTORED_STEP = StoredStep()


@dataclass(slots=True)
class Change:
    """A change of a party's session, for `Leg.modify`."""

    sdp: bytes | None  # the offer; empty asks the party for one, and None only refreshes the session
    on_result: Callable[[Result], object]
    path: SdpPath = DIRECT_PATH
    step: StoredStep = UNSTORED_STEP
    headers: bytes = b""  # further header lines
    contact_parameters: bytes = b""  # such as a feature tag, each after its semicolon
    attachment: bytes = b""  # a further part of the body, with its headers
    urgency: Urgency = Urgency.NORMAL
    prefers_update: bool = False  # the party is known to support UPDATE; otherwise it is the second choice
    waits_out_glare: bool = True  # False: the result is `Outcome.BUSY`, and the feature stores when to try again
    on_overdue: Callable[[], object] | None = None  # called if the party has not responded at all for some time
    on_postponed: Callable[[], object] | None = None  # called when the request has to wait out glare
    on_retry_due: Callable[[], object] | None = None  # replaces the retry after glare; the change then has no result
