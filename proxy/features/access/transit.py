"""Keeps a call that no user pays for from passing from a carrier or a voicemail server to a carrier."""

from __future__ import annotations

from typing import Final

from proxy.core.default_checks import DefaultChecks
from proxy.core.forwarding import ForwardingState
from proxy.core.proxy_request import ProxyRequest
from proxy.core.targets import target_for_request_uri
from proxy.dialog.billing.rejection_sources import REJECTED_FORBIDDEN_TARGET
from proxy.features.toll_fraud.protected import GatewayAndTrustedAddresses, canonical_uri_host
from proxy.features.toll_fraud.reporting import log_denied_request
from proxy.gateways.gateway import GatewaySet
from proxy.gateways.roles import CARRIER, VOICEMAIL
from proxy.limits.counters import REQUESTS_TO_FORBIDDEN_TARGETS
from proxy.registrar.lookup import Target

_STATUS_FORBIDDEN: Final = 403

# A gateway set or its name, or the targets of a relay. None stands for the Route or Request-URI.
Destination = str | GatewaySet | list[Target] | None


def find_restricted_role(forwarding: ForwardingState) -> str:
    """Return the role of a request's sender if that is a carrier or a voicemail server, and otherwise ""."""
    worker = forwarding.worker
    gateways = worker.features[GatewayAndTrustedAddresses].gateways
    if gateways is None or DefaultChecks not in worker.features:
        return ""
    listeners = worker.server_identity.listeners
    socket = listeners[forwarding.listener].hostport if 0 <= forwarding.listener < len(listeners) else b""
    role: str = gateways.find_role(forwarding.source, socket)
    return role if role in (CARRIER, VOICEMAIL) else ""


def deny_if_transit(request: ProxyRequest, destination: Destination) -> bool:
    """Log the denial and return True if a carrier or a voicemail server would call through a carrier."""
    forwarding, worker = request.forwarding, request.worker
    if CARRIER not in list_gateway_roles(forwarding, destination):
        return False
    is_operators_call = request.is_transfer_invite and not forwarding.uri_from_3xx_or_refer
    role = find_restricted_role(forwarding)
    if not role or is_operators_call or worker.emergency_call_matcher.has_emergency_request_uri(request.message):
        return False
    detail = f'a {role} must not call through a carrier; set role = "pbx" if one of the gateway sets is your own'
    worker.counters.add(REQUESTS_TO_FORBIDDEN_TARGETS, 1)
    log_denied_request(forwarding, REJECTED_FORBIDDEN_TARGET, _STATUS_FORBIDDEN, detail.encode())
    request.rejected_by, request.fallback_response_status = REJECTED_FORBIDDEN_TARGET, _STATUS_FORBIDDEN
    return True


def list_gateway_roles(forwarding: ForwardingState, destination: Destination) -> set[str]:
    """Return the roles of the gateways at a relay's destination. Raise ValueError for an unknown set."""
    gateways = forwarding.worker.features[GatewayAndTrustedAddresses].gateways
    if gateways is None:
        return set()
    if isinstance(destination, str):
        gateways.get_gateway_set(destination)
        return {gateways.roles.get_set_role(destination)}
    if isinstance(destination, GatewaySet):
        return {gateways.roles.find_role([member]) for member in destination.members}
    roles = set()
    for target in [target_for_request_uri(forwarding)] if destination is None else destination:
        if not target.aor:
            host = canonical_uri_host(forwarding.next_hop(target).raw)
            members = [*gateways.index_by_source_address.gateways_at_host(host), *gateways.list_gateways_named([host])]
            roles.add(gateways.roles.find_role(members))
    return roles - {""}
