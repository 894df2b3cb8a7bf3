"""Changes the CSeq number of a forwarded request, and restores it in the responses."""

from __future__ import annotations

from proxy.core.forwarding import ForwardingState
from proxy.limits.bounds import MAX_CSEQ, MAX_FORWARDS_PER_CALL
from proxy.sip.digest_client import MAX_CHALLENGES
from proxy.sip.header_ids import CSEQ
from proxy.sip.message import Message, parse

# A Record-Route parameter; route.py collects those that start with "calle". It needs no signature,
# because it lets a caller do no more than choose its own CSeq.
CSEQ_OFFSET_ROUTE_PARAM = b";callee-cseq="
_CSEQS_PER_FORWARD = MAX_CHALLENGES + 1  # each challenge of a gateway adds 1
MAX_CSEQ_OFFSET = MAX_FORWARDS_PER_CALL * _CSEQS_PER_FORWARD - 1
_CHANGED_FLAG = MAX_CSEQ + 1  # set in `original_cseq`, because 0 is a valid CSeq too (RFC 3261 §8.1.1.5)


def keep_original_cseq(forwarding_state: ForwardingState) -> None:
    """Record that a request is forwarded with another CSeq, so that its responses get the original one back."""
    forwarding_state.original_cseq = forwarding_state.message.cseq | _CHANGED_FLAG


def read_original_cseq(original_cseq: int) -> int:
    """Return the CSeq in a value that `keep_original_cseq` has stored."""
    return original_cseq & MAX_CSEQ


def first_cseq_offset(forwarding_state: ForwardingState) -> int:
    """Return by how much a request's CSeq is increased before any challenge.

    Each parallel forward has numbers of its own. Otherwise a carrier that gets two of them would reject the second as a
    merged request (RFC 3261 §8.2.2.2).
    """
    return max(forwarding_state.forward_number - 1, 0) * _CSEQS_PER_FORWARD


def increase_cseq(forwarding_state: ForwardingState, increment: int) -> None:
    """Increase a forwarded request's CSeq by `increment`, e.g. to resend it with credentials.

    The original CSeq is restored in the responses before they are forwarded. An `increment` of 0
    undoes an earlier increase, but late responses to the request with the increased CSeq are still
    corrected.

    The initial INVITE of a tracked call also carries the increment in its Record-Route, for nodes
    that lack the dialog record.
    """
    message = forwarding_state.message
    keep_original_cseq(forwarding_state)
    value = b"%d %b" % (message.cseq + increment, message.method.encode())
    forwarding_state.header_changes().set_line_value(message.first_header_index(CSEQ), value)
    if forwarding_state.is_invite and forwarding_state.dialog is not None and not message.to_tag:
        forwarding_state.extra_route_params = b"%b%d" % (CSEQ_OFFSET_ROUTE_PARAM, increment) if increment > 0 else b""


def read_cseq_offset(route: bytes) -> int:
    """Return the amount by which this server has increased the caller's CSeq, as recorded in its
    Route entry; 0 if there is no valid value.
    """
    digits = route.partition(CSEQ_OFFSET_ROUTE_PARAM)[2].partition(b";")[0]
    shift = int(digits) if len(digits) <= 2 and digits.isdigit() else 0
    return shift if shift <= MAX_CSEQ_OFFSET else 0


def outgoing_cseq(forwarding_state: ForwardingState) -> int:
    """Return the CSeq number with which a request is forwarded, after this server has changed it."""
    value = forwarding_state.header_changes().new_header_value(CSEQ)  # a failed call forwarding undoes the change
    return int(value.split()[0]) if value else forwarding_state.message.cseq


def copy_response_with_cseq(response: Message, cseq: int) -> Message:
    """Return a copy of a response with its CSeq number set to `cseq`."""
    index = response.first_header_index(CSEQ)
    start, end = response.value_start[index], response.value_end[index]
    value = b"%d %b" % (cseq, response.cseq_method.encode())
    return parse(response.data[:start] + value + response.data[end:])
