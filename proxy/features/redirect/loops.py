"""Ends a forwarding loop through a network that drops Diversion and starts each call anew.

Nothing in such a call shows that it has been here. But each round leaves one more unanswered forward of the same user
for the same caller, which honest callers rarely do.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Final

from proxy.core.privacy import is_anonymous_uri
from proxy.core.proxy_request import ProxyRequest
from proxy.dialog.call_index import add_label, list_labelled_calls
from proxy.dialog.states import DialogState
from proxy.features.access.sender_check import is_trusted_sender
from proxy.features.auth.caller_numbers import number_in
from proxy.sip.header_ids import FROM, P_ASSERTED_IDENTITY
from proxy.sip.uri import parse_uri

_MAX_UNANSWERED_PER_CALLER: Final = 5
# Callers without a number cannot be told apart, so their calls count only until they ring. That does not hold for a
# parallel forward, because the user's phones ring in each round.
_MAX_PENDING_WITHOUT_NUMBER: Final = 10


def admit_forward(request: ProxyRequest, user: bytes) -> bool:
    """Count a call as a forward of the AoR `user`. Return False if too many for its caller are pending."""
    dialog, tracker = request.dialog, request.worker.dialog_tracker
    if dialog is None or tracker is None or request.is_emergency:
        return True
    if request.forwarded_by is not None:  # a call has few places for profiles, and each round has a first forward
        return True
    caller = _identify_caller(request)
    label = b"forward " + blake2b(user + b"\0" + caller, digest_size=12).hexdigest().encode()
    if request.stored_invite_replay is None:  # a resumed call has been admitted before
        counts_ringing = caller or request.parallel_forward is not None
        states = (DialogState.UNCONFIRMED, DialogState.EARLY) if counts_ringing else (DialogState.UNCONFIRMED,)
        pending = sum(call.state in states for call in list_labelled_calls(tracker, label))
        if pending >= (_MAX_UNANSWERED_PER_CALLER if caller else _MAX_PENDING_WITHOUT_NUMBER):
            request.worker.log.warning("forwarding loop ended", user=user, call_id=request.message.call_id)
            return False
    add_label(dialog, label)
    return True


def _identify_caller(request: ProxyRequest) -> bytes:
    """Return what tells a call's caller from others; b"" if it has no number."""
    forwarding, message = request.forwarding, request.message
    number = b"" if is_anonymous_uri(parse_uri(message.from_uri)) else number_in(message.header(FROM))
    if forwarding.authenticated_caller or not is_trusted_sender(forwarding):  # which cannot use up another's forwards
        return (forwarding.authenticated_caller or request.source.host) + b"\0" + number
    return number or number_in(message.header(P_ASSERTED_IDENTITY))
