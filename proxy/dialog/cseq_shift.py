"""CSeq renumbering in dialogs into which the proxy inserts requests (RFC 3261 §12.2.1.1).

A locally generated request takes the CSeq after the last one sent in that direction. Later requests
from that party are therefore forwarded with a higher CSeq, and their responses get the original
back. Three values per direction define the shift:

- `Leg.proxy_cseq_to_callee`: the CSeq of the last locally generated request.
- `Leg.caller_cseq_at_last_proxy_request`: the party's last CSeq at that time.
- `Leg.previous_cseq_offset_to_callee`: the shift for CSeqs up to that one, whose ACK may still
arrive.

Every worker thus shifts a request, and its retransmissions, by the same amount.
"""

from __future__ import annotations

import cython

from proxy.dialog.decoded import Leg
from proxy.dialog.layout import (
    LEG_CALLEE_CSEQ_AT_OWN_REQUEST_OFFSET,
    LEG_CALLER_CSEQ_AT_OWN_REQUEST_OFFSET,
    LEG_OWN_CSEQ_TO_CALLEE_OFFSET,
    LEG_OWN_CSEQ_TO_CALLER_OFFSET,
    LEG_PRIOR_CSEQ_DELTA_TO_CALLEE_OFFSET,
    LEG_PRIOR_CSEQ_DELTA_TO_CALLER_OFFSET,
)
from proxy.dialog.record import find_leg_offset
from proxy.limits.bounds import MAX_CSEQ

if not cython.compiled:
    from proxy.shm.little_endian import get_u32, put_u32


def translate_cseq_for_forwarding(encoded_dialog: bytes, leg_offset: int, to_caller: bool, received_cseq: int) -> int:
    """Return the CSeq with which to forward an in-dialog request that arrived with `received_cseq`.
    The two differ if this server has inserted requests of its own into the dialog.
    """
    generated = get_u32(
        encoded_dialog, leg_offset + (LEG_OWN_CSEQ_TO_CALLER_OFFSET if to_caller else LEG_OWN_CSEQ_TO_CALLEE_OFFSET)
    )
    if generated == 0:
        return received_cseq
    shift_base = get_u32(
        encoded_dialog,
        leg_offset + (LEG_CALLEE_CSEQ_AT_OWN_REQUEST_OFFSET if to_caller else LEG_CALLER_CSEQ_AT_OWN_REQUEST_OFFSET),
    )
    if received_cseq > shift_base:
        return received_cseq + generated - shift_base
    return received_cseq + get_u32(
        encoded_dialog,
        leg_offset + (LEG_PRIOR_CSEQ_DELTA_TO_CALLER_OFFSET if to_caller else LEG_PRIOR_CSEQ_DELTA_TO_CALLEE_OFFSET),
    )


def cseq_before_forwarding(encoded_dialog: bytes, leg_offset: int, to_caller: bool, sent_cseq: int) -> int:
    """Return the CSeq that a request had when it arrived, given the CSeq `sent_cseq` with which it
    was forwarded. The two differ if this server has inserted requests of its own into the dialog.
    """
    generated = get_u32(
        encoded_dialog, leg_offset + (LEG_OWN_CSEQ_TO_CALLER_OFFSET if to_caller else LEG_OWN_CSEQ_TO_CALLEE_OFFSET)
    )
    if generated == 0:
        return sent_cseq
    if sent_cseq > generated:
        shift_base = get_u32(
            encoded_dialog,
            leg_offset
            + (LEG_CALLEE_CSEQ_AT_OWN_REQUEST_OFFSET if to_caller else LEG_CALLER_CSEQ_AT_OWN_REQUEST_OFFSET),
        )
        return sent_cseq - generated + shift_base
    return sent_cseq - get_u32(
        encoded_dialog,
        leg_offset + (LEG_PRIOR_CSEQ_DELTA_TO_CALLER_OFFSET if to_caller else LEG_PRIOR_CSEQ_DELTA_TO_CALLEE_OFFSET),
    )


def copy_with_cseq_offset(tag: bytes, received_cseq: int, sent_cseq: int, record: bytes) -> bytearray | None:
    """Return a copy of a dialog record that stores the CSeq offset towards the callee `tag`.

    `received_cseq` is the CSeq of the caller's INVITE, and `sent_cseq` is the CSeq with which the
    INVITE was forwarded. Return None if the callee leg is unknown or already has an offset.
    """
    leg = find_leg_offset(record, tag)
    if leg < 0 or get_u32(record, leg + LEG_OWN_CSEQ_TO_CALLEE_OFFSET):
        return None
    draft = bytearray(record)
    put_u32(draft, leg + LEG_OWN_CSEQ_TO_CALLEE_OFFSET, sent_cseq)
    put_u32(draft, leg + LEG_CALLER_CSEQ_AT_OWN_REQUEST_OFFSET, received_cseq)
    put_u32(draft, leg + LEG_PRIOR_CSEQ_DELTA_TO_CALLEE_OFFSET, sent_cseq - received_cseq)
    return draft


def allocate_cseq(leg: Leg, to_caller: bool, resent_cseq: int = 0) -> int:
    """Allocate and return the CSeq number for an in-dialog request that this server sends.

    The request goes to the caller if `to_caller` is True, and otherwise to the callee. `leg` is
    updated so that requests forwarded later get higher numbers. Return 0 if the CSeq would exceed
    its maximum.

    If the request is a received one that is being sent again under a new CSeq, pass its original
    CSeq as `resent_cseq`. Its ACK then gets the new CSeq too.
    """
    if to_caller:
        last_cseq = max(leg.cseq, resent_cseq)
        shift_state = next_cseq_shift_state(
            last_cseq,
            leg.proxy_cseq_to_caller,
            leg.callee_cseq_at_last_proxy_request,
            leg.previous_cseq_offset_to_caller,
        )
    else:
        shift_state = next_cseq_shift_state(
            max(leg.caller_cseq, resent_cseq),
            leg.proxy_cseq_to_callee,
            leg.caller_cseq_at_last_proxy_request,
            leg.previous_cseq_offset_to_callee,
        )
    if shift_state[0] > MAX_CSEQ:
        return 0
    if resent_cseq:
        shift_state = (*shift_state[:2], shift_state[0] - resent_cseq)
    if to_caller:
        (leg.proxy_cseq_to_caller, leg.callee_cseq_at_last_proxy_request, leg.previous_cseq_offset_to_caller) = (
            shift_state
        )
    else:
        (leg.proxy_cseq_to_callee, leg.caller_cseq_at_last_proxy_request, leg.previous_cseq_offset_to_callee) = (
            shift_state
        )
    return shift_state[0]


def next_cseq_shift_state(
    last_received: int, generated_cseq: int, base_cseq: int, previous_offset: int
) -> tuple[int, int, int]:
    """Compute the new CSeq shift for when this server inserts a request into a dialog.

    `last_received` is the last CSeq received from the party in whose name the request is sent. The
    other three arguments are the current shift state, and the result is their new values:

    - `generated_cseq`: the CSeq of the last inserted request, or 0 if there was none.
    - `base_cseq`: the party's last CSeq when that request was inserted.
    - `previous_offset`: the amount added to the party's CSeqs up to `base_cseq`.
    """
    if generated_cseq == 0:
        return last_received + 1, last_received, 0
    if last_received > base_cseq:
        shift = generated_cseq - base_cseq
        return last_received + shift + 1, last_received, shift
    return generated_cseq + 1, base_cseq, previous_offset
