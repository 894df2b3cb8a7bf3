"""Follows a phone's 3xx that the policy has left alone, so that the forward is screened and billed to its user.

Otherwise the caller would learn the target, and a carrier might call it at the provider's expense.
"""

from __future__ import annotations

from functools import partial

from proxy.core.proxy_request import ProxyRequest
from proxy.features.access.sender_check import is_trusted_sender
from proxy.features.access.transit import find_restricted_role
from proxy.features.auth.authentication import Authentication
from proxy.features.redirect.call_forwarding import DEFAULT_MAX_FORWARDS_IN_A_ROW, forward_to_contact
from proxy.sip.message import Message


def follow_unhandled_redirect(request: ProxyRequest) -> bool:
    """Start to forward a failed call, and return True, if its best response is a registered phone's 3xx."""
    fork, forwarding = request.fork, request.forwarding
    if fork is None or fork.open_branch_count or not fork.branches or request.final_status or request.cancelled:
        return False
    if request.parallel_forward is not None or Authentication not in request.worker.features:
        return False
    best = fork.best_failed_branch()
    if not 300 <= best.status < 400 or best.response is None or not best.target.aor:
        return False
    if is_trusted_sender(forwarding) and not find_restricted_role(forwarding):  # a PBX forwards by its own rules
        return False
    request.start(partial(_forward, best.response))
    return True


async def _forward(response: Message, request: ProxyRequest) -> None:
    await forward_to_contact(request, response, 0, DEFAULT_MAX_FORWARDS_IN_A_ROW)
