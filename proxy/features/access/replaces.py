"""The rules for requests that name another call by its Call-ID and tags (RFC 3891, RFC 3911).

Those identifiers prove nothing: BLF can show them to watchers, and a transferor still knows them after it has left.
"""

from __future__ import annotations

from typing import Final

from proxy.core.proxy_request import ProxyRequest
from proxy.dialog.billing.rejection_sources import REJECTED_FORBIDDEN_TARGET
from proxy.dialog.view import Party
from proxy.features.access.actor import find_actor
from proxy.features.access.parties import find_user_of_party, initial_host_of
from proxy.features.access.permissions import Action, is_permitted
from proxy.features.toll_fraud.protected import normalize_host_of_address
from proxy.features.toll_fraud.reporting import log_denied_request
from proxy.features.topology_hiding.dialog_references import find_referenced_party
from proxy.limits.counters import REQUESTS_TO_FORBIDDEN_TARGETS

_STATUS_FORBIDDEN: Final = 403


def reject_replaces_if_unauthorized(request: ProxyRequest) -> None:
    """Reject an INVITE whose Replaces or Join names a tracked call of another tenant."""
    if request.is_transfer_invite or request.final_status:  # a REFER is checked when it is accepted
        return
    for value in (*request.message.named(b"Replaces"), *request.message.named(b"Join")):
        party = find_referenced_party(request.worker, value)
        if party is not None and not _may_replace(request, [each for each in (party, party.other) if each.is_in_call]):
            request.worker.counters.add(REQUESTS_TO_FORBIDDEN_TARGETS, 1)
            reason = b"the call that it names belongs to another tenant"
            log_denied_request(request.forwarding, REJECTED_FORBIDDEN_TARGET, _STATUS_FORBIDDEN, reason)
            request.rejected_by = REJECTED_FORBIDDEN_TARGET
            request.reject(_STATUS_FORBIDDEN)
            return


def _may_replace(request: ProxyRequest, parties: list[Party]) -> bool:
    """Return True if a request's actor may take part in the call of these parties.

    Another provider may do so from the host of its own party, which is how its attended transfers work.
    """
    domains, actor = request.worker.registrar.rules.domains, find_actor(request)
    host, owners = normalize_host_of_address(request.source), []
    for party in parties:
        if owner := find_user_of_party(domains, party):
            owners.append(owner)
        elif not actor.aor and initial_host_of(party) == host:
            return True
    return not owners or any(is_permitted(domains, actor, Action.REPLACE, owner) for owner in owners)
