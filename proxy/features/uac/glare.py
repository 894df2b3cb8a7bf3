"""The one rule for a re-INVITE or UPDATE of this server that has crossed another request (RFC 3261 §14)."""

from __future__ import annotations

from typing import Final

from proxy.core.signing.signer import BranchAndRouteSigner
from proxy.dialog.legs.cseq_shift import last_sent_cseq
from proxy.dialog.view import Party
from proxy.sip.header_ids import RETRY_AFTER
from proxy.sip.message import Message

MAX_GLARE_RETRIES: Final = 5
MAX_GLARE_WAIT_S: Final = 20  # in total; another party's 2xx may be waiting for its ACK, which is due within 32 s
# The longest wait before a new attempt, whatever Retry-After says. A session may expire meanwhile, or a call be silent.
MAX_NEXT_ATTEMPT_DELAY_S: Final = 5
URGENT_RETRY_DELAY_S: Final = 0.02  # for `Urgency.RESTORES_AUDIO`, after this server has rejected the party's request


def glare_delay_s(signer: BranchAndRouteSigner, party: Party, response: Message, retries: int) -> float:
    """Return the seconds after which a rejected request may succeed; 0 if the rejection is final.

    A 500 without Retry-After gets one retry, because it is also the response to a CSeq that is out of order.
    """
    seconds = (response.header(RETRY_AFTER) or b"").replace(b"(", b";").partition(b";")[0].strip()
    if response.status != 491 and not (response.status == 500 and (seconds or not retries)):
        return 0.0
    # A keyed hash of the request is as unpredictable for the party as a random number.
    chance = int(signer.via_branch_for_own_request(b"glare " + response.branch)[-8:], 16)
    # Towards a callee, this server speaks for the owner of the Call-ID, who waits longer.
    delay_s = (1 + chance % 200 if party.is_caller else 210 + chance % 191) / 100
    return max(delay_s, int(seconds[:6])) if seconds.isdigit() else delay_s


def was_overtaken(party: Party, response: Message, cseq: int, retries: int) -> bool:
    """Return True if a 500 is due to a later request, such as a ping, that has reached the party first.

    The party has rejected only the CSeq (RFC 3261 §12.2.2), so there is nothing to wait for.
    """
    may_be_out_of_order = response.status == 500 and not response.header(RETRY_AFTER)
    return may_be_out_of_order and retries <= MAX_GLARE_RETRIES and last_sent_cseq(party) > cseq
