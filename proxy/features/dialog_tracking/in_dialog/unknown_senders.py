"""Authenticates an in-dialog request that would move a leg or its media to an unknown address (rule R34).

The Call-ID, the tags and the Route prove nothing: the other party knows them, and BLF shows most of them to watchers.
"""

from __future__ import annotations

import re
from contextlib import suppress
from ipaddress import ip_address, ip_network
from typing import Final

from proxy.core.forwarding import ForwardingState
from proxy.core.hooks import PolicyHandler
from proxy.core.proxy_request import ProxyRequest
from proxy.core.user import User
from proxy.dialog.billing.rejection_sources import REJECTED_AS_WRONG_USER
from proxy.dialog.legs.nat import host_of
from proxy.dialog.view import Party
from proxy.features.access.parties import may_act_as
from proxy.features.access.payers import user_for_aor
from proxy.features.auth.authentication import Authentication
from proxy.features.auth.authorization import authorize, wait_for_user
from proxy.features.auth.result_cache import RESULT_FOUND
from proxy.features.dialog_tracking.in_dialog.gateway_legs import poses_as_gateway
from proxy.features.dialog_tracking.in_dialog.target_refresh import (
    find_user_of,
    is_from_known_address,
    is_from_new_port,
)
from proxy.features.toll_fraud.protected import GatewayAndTrustedAddresses
from proxy.limits.counters import AUTH_USER_MISMATCHES

_REDIRECTING_METHODS: Final = ("INVITE", "UPDATE", "REFER")
_PREFIX_LENGTH_BY_IP_VERSION: Final = {4: 24, 6: 64}
_URI_HOST_PATTERN: Final = re.compile(rb"sips?:(?:[^@<>,]*@)?(\[[^\]]+\]|[^:;>,]+)")
_SDP_HOST_PATTERN: Final = re.compile(rb"\nc=IN IP[46] (\S+)")


def find_claimed_party(request: ForwardingState) -> Party | None:
    """Return the party in whose name a request comes from an unknown address; None if the request needs no proof."""
    tracker, message = request.worker.dialog_tracker, request.message
    dialog = (
        None if tracker is None or _is_from_trusted_hop(request) else tracker.match_dialog(message, request.dialog_id)
    )
    if dialog is None or not dialog.is_live:
        return None
    party = dialog.sender()
    may_redirect = message.method in _REDIRECTING_METHODS or (message.method == "PRACK" and message.body)
    if not (may_redirect or is_from_new_port(request, party)):
        return None
    if (transfer := dialog.transfer) is not None and transfer.refer_request == message.data:
        return None  # it was verified before a crash or failover
    is_known = not poses_as_gateway(request, dialog) if party.is_gateway() else is_from_known_address(request, party)
    return None if is_known else party


def _is_from_trusted_hop(request: ForwardingState) -> bool:
    """Return True for a request from a gateway, a trusted address, a peer node or this server."""
    trusted, source = request.worker.features[GatewayAndTrustedAddresses], request.source
    is_own = source.hostport_with_uri_params in request.worker.server_identity.listener_by_socket
    is_from_peer = request.message.via_count > 1 and source.host in trusted.cluster_hosts
    return is_own or is_from_peer or trusted.is_trusted_source(source)


async def verify_sender(party: Party, policy: PolicyHandler, request: ProxyRequest) -> None:
    """Run the policy if a request has the credentials of a party's user, and otherwise challenge or reject it.

    A party without a password must be in its own network. But a server without authentication, such as an edge proxy,
    leaves a phone's request to the backend that receives it and can challenge it.
    """
    auth, aor = request.worker.features.get(Authentication), find_user_of(request.worker.registrar.rules.domains, party)
    owner = user_for_aor(request.worker, aor)
    if auth is None or not aor or not await _has_password(auth, owner):
        is_for_backend = auth is None and not party.is_gateway() and party.other.is_gateway()
        if is_for_backend or _is_in_network_of(party, request.source.host):
            await policy(request)
        else:
            _reject(request, b"")
        return
    if not request.ensure_transaction():  # it absorbs the ACK for the challenge
        return
    user = await wait_for_user(authorize(request, auth, None if auth.rules.realm else owner.realm, False, False))
    if user is None:
        return
    if await may_act_as(request, user, aor):
        request.forwarding.authenticated_caller = aor
        await policy(request)
    else:
        request.worker.counters.add(AUTH_USER_MISMATCHES, 1)
        _reject(request, user.aor)


def _is_in_network_of(party: Party, host: bytes) -> bool:
    """Return True if `host` shares a network with a party's signalling or media, as a carrier's other SBC does."""
    if host == host_of(party.other.address) != host_of(party.address):
        return False
    source = ip_address(host.decode().strip("[]"))
    network = ip_network((source, _PREFIX_LENGTH_BY_IP_VERSION[source.version]), strict=False)
    named_hosts = _URI_HOST_PATTERN.findall(party.contact + b"," + party.route_set)
    for own_host in (host_of(party.address), *named_hosts, *_SDP_HOST_PATTERN.findall(party.sdp)):
        with suppress(ValueError):  # a host name
            if ip_address(own_host.decode("latin-1").strip("[]")) in network:
                return True
    return False


async def _has_password(auth: Authentication, user: User) -> bool:
    for domain in dict.fromkeys((user.domain, user.realm)):
        result = await auth.user_lookup.lookup(auth.build_subscriber_query(user.name, user.realm, domain))
        if result is not None and result.lookup_status == RESULT_FOUND:
            return True
    return False


def _reject(request: ProxyRequest, user: bytes) -> None:
    source, call_id = request.source.hostport, request.message.call_id
    request.worker.log.warning("sender is no party to the call", source=source, user=user, call_id=call_id)
    request.rejected_by = REJECTED_AS_WRONG_USER
    if request.ensure_transaction():
        request.reject(403)
