"""The rules for requests that name another call by its Call-ID and tags (RFC 3891, RFC 3911).

Those identifiers prove nothing: BLF can show them to watchers, and a transferor still knows them after it has left.
"""

from __future__ import annotations

from typing import Final

from proxy.core.context import WorkerContext
from proxy.core.proxy_request import ProxyRequest
from proxy.dialog.billing.rejection_sources import REJECTED_FORBIDDEN_TARGET
from proxy.dialog.view import Party
from proxy.features.access.branch_check import Command, list_actors
from proxy.features.access.parties import find_user_of_party, initial_host_of
from proxy.features.access.permissions import Action, Actor, is_permitted
from proxy.features.toll_fraud.protected import normalize_host_of_address
from proxy.features.toll_fraud.reporting import log_denied_request
from proxy.features.topology_hiding.dialog_references import find_referenced_party
from proxy.limits.counters import REQUESTS_TO_FORBIDDEN_TARGETS

_STATUS_FORBIDDEN: Final = 403


def check_referenced_calls(request: ProxyRequest) -> None:
    """Reject an INVITE whose Replaces or Join names a tracked call of another tenant, or have its branches checked.

    A sender can hide a call from the lookup, by the case of its tags or behind a call with the same identifiers. So the
    INVITE reaches another tenant's phone only if that is the addressed party of the call that was found.
    """
    forwarding, worker = request.forwarding, request.worker
    is_operators_or_gateways = request.is_transfer_invite and request.forwarded_by is None
    if is_operators_or_gateways or request.final_status or worker.dialog_tracker is None:
        return
    actors = list_actors(request)
    for value in (*request.message.named(b"Replaces"), *request.message.named(b"Join")):
        party = find_referenced_party(worker, value) or find_referenced_party(worker, _with_lower_case_tags(value))
        parties = [] if party is None else [each for each in (party, party.other) if each.is_in_call]
        if not all(_may_replace(request, actor, parties) for actor in actors):
            _reject(request)
            return
        exempt = frozenset(_list_names(worker, party) if party is not None and party.is_in_call else ())
        forwarding.command = [*(forwarding.command or ()), Command(Action.REPLACE, actors, exempt)]


def _with_lower_case_tags(value: bytes) -> bytes:
    call_id, semicolon, parameters = value.partition(b";")
    return call_id + semicolon + parameters.lower()


def _list_names(worker: WorkerContext, party: Party) -> list[bytes]:
    """Return a party's user, and the address at which its call runs."""
    return [find_user_of_party(worker, party), party.address.partition(b";")[0]]


def _reject(request: ProxyRequest) -> None:
    request.worker.counters.add(REQUESTS_TO_FORBIDDEN_TARGETS, 1)
    reason = b"the call that it names belongs to another tenant"
    log_denied_request(request.forwarding, REJECTED_FORBIDDEN_TARGET, _STATUS_FORBIDDEN, reason)
    request.rejected_by = REJECTED_FORBIDDEN_TARGET
    request.reject(_STATUS_FORBIDDEN)


def _may_replace(request: ProxyRequest, actor: Actor, parties: list[Party]) -> bool:
    """Return True if an actor may take part in the call of these parties.

    Another provider may do so from the host of its own party, which is how its attended transfers work.
    """
    domains = request.worker.registrar.rules.domains
    host, owners = normalize_host_of_address(request.source), []
    for party in parties:
        if owner := find_user_of_party(request.worker, party):
            owners.append(owner)
        elif not actor.aor and initial_host_of(party) == host:
            return True
    return not owners or any(is_permitted(domains, actor, Action.REPLACE, owner) for owner in owners)
