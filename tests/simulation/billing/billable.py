"""The durations that the CDR of one carrier's leg may have, derived from the messages of that leg.

The CDR must say what the carrier bills. Only these events move its answer or its end, each in one direction:

    Event                                   The CDR may
    The carrier's 2xx or BYE is delayed     have the time of its arrival
    The carrier rejects a BYE               end at that BYE, although the carrier bills until the next one
    A BYE is forged, or crosses the 2xx     end at that BYE, up to 3.5 s before the server sends its own
    The carrier ends the leg unnoticed      end at its last activity (rule R32), at the other party's BYE,
                                            or at a BYE of the server that gets no 481
"""

from __future__ import annotations

from math import inf
from typing import Final, NamedTuple

from loadtests.phones.wire import ReceivedSipMessage
from loadtests.reliability.ledger.agent import Leg
from tests.simulation.billing.misbehaviour import POSING_FAULTS, UNRECOGNISABLE_FAULTS
from tests.simulation.billing.party import Party

_BYE_RESPONSE_WAIT_S: Final = 3.6
_NO_SUCH_DIALOG: Final = 481
_LOST_CALL_STATUSES: Final = (_NO_SUCH_DIALOG, 502, 503, 504)  # a proxy in front of a dead gateway sends the last three


class Delivery(NamedTuple):
    """A message that has arrived at a party, or from it at the server. `message` is without its sender's `fault`."""

    time: float
    party: Party
    is_from_party: bool
    message: ReceivedSipMessage
    fault: str = ""

    def is_request(self, method: str) -> bool:
        return not self.message.status and self.message.method == method

    def is_response(self, method: str) -> bool:
        return self.message.status >= 200 and self.message.method == method


class Interval(NamedTuple):
    """A range of times or durations, in seconds."""

    low: float
    high: float


class BillableLeg:
    """An answered leg of a carrier, which has ended."""

    def __init__(self, leg: Leg, deliveries: list[Delivery]) -> None:
        self.leg, self._deliveries = leg, deliveries
        own = [each for each in deliveries if each.party is leg.agent and self._belongs_to_leg(each)]
        own = [each for each in own if each.time >= leg.final_response_at]
        self._sent = [each for each in own if each.is_from_party]
        self._received = [each for each in own if not each.is_from_party]
        assert leg.invite is not None
        branch = leg.invite.request.branch
        self._answers = [
            each.time for each in self._sent if each.is_response("INVITE") and each.message.branch == branch
        ]
        self.is_callee = bool(self._answers)
        self.answer = min(self._answers, default=leg.final_response_at)
        self.end = self._find_end()
        self.duration = Interval(*(max(time - self.answer, 0) for time in self.end))

    @property
    def is_undisturbed(self) -> bool:
        """True if the carrier has neither lost the leg nor misbehaved in it."""
        has_fault = any(each.fault or each.message.status >= 300 for each in self._sent)
        return not has_fault and self.leg.end_cause in ("BYE", "own BYE")

    def _belongs_to_leg(self, delivery: Delivery) -> bool:
        """Compare the tags in their order, because a carrier may be at both ends of a call."""
        message = delivery.message
        local, remote = ("to", "from") if delivery.is_from_party == bool(message.status) else ("from", "to")
        tags = self.leg.local_tag, self.leg.to_header.rpartition("tag=")[2]
        return (message.tag(local), message.tag(remote)) == tags

    def _find_end(self) -> Interval:
        ended_at = self.leg.ended_at
        byes = [each.time for each in self._received if each.is_request("BYE")]
        own_byes = [e.time for e in self._sent if e.is_request("BYE") and e.fault not in UNRECOGNISABLE_FAULTS]
        first_bye = min((*byes, *own_byes), default=inf)
        causes, responses = self._list_byes_before(first_bye), self._list_first_responses("BYE")
        failed_byes = [each.time for each in causes if each.fault in POSING_FAULTS or each.time < self.answer]
        low = min(ended_at, first_bye, *failed_byes)
        is_accepted = any(each.message.status == 200 for each in responses)
        if first_bye in own_byes or is_accepted:
            return Interval(low, max(first_bye, ended_at))
        signs = self._list_activity_times()
        last_sign = max((time for time in signs if time <= min([first_bye, *failed_byes])), default=self.answer)
        last_sign = min(last_sign, ended_at)  # a carrier may repeat its 2xx after it has stopped billing
        branches = {each.message.branch for each in self._received if each.is_request("BYE")}
        is_hidden = branches - {each.message.branch for each in responses if each.message.status == _NO_SUCH_DIALOG}
        if causes or is_hidden:
            return Interval(last_sign, max(ended_at, first_bye))
        # A 2xx that is repeated after an ACK counts too, because the server cannot know that the ACK was accepted.
        return Interval(last_sign, max(ended_at, *signs, *self._answers))

    def _list_byes_before(self, time: float) -> list[Delivery]:
        """Return the parties' BYEs that may have caused a BYE to the carrier at this time."""
        recent = (each for each in self._deliveries if 0 <= time - each.time <= _BYE_RESPONSE_WAIT_S)
        return [each for each in recent if each.is_from_party and each.is_request("BYE")]

    def _list_first_responses(self, method: str) -> list[Delivery]:
        """Return the carrier's response that has completed each transaction."""
        return [*{each.message.branch: each for each in reversed(self._sent) if each.is_response(method)}.values()]

    def _list_activity_times(self) -> list[float]:
        """Return when the unacknowledged 2xx and the responses to pings arrived that show that the leg exists."""
        responses = self._list_first_responses("OPTIONS")
        pings = [each.time for each in responses if each.message.status not in _LOST_CALL_STATUSES]
        acked_at = min((each.time for each in self._received if each.is_request("ACK")), default=inf)
        return [self.answer, *(time for time in self._answers if time < acked_at), *pings]
