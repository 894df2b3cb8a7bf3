"""Authentication of the sender when a handler saves or relays a request without having called `authorize()`.

`save()` and `relay()` cannot wait for a database. So they stop the handler, the sender is authenticated, and the
handler runs again from its start, as if its first line were `await request.authorize()`.
"""

from __future__ import annotations

import re
from typing import Final

from proxy.core.default_checks import DefaultChecks
from proxy.core.forwarding import ForwardingState
from proxy.core.proxy_request import ProxyRequest
from proxy.errors import PolicyRestarted
from proxy.features.access.commands import find_command
from proxy.features.access.transit import deny_if_transit
from proxy.features.auth.authentication import Authentication
from proxy.features.auth.caller_numbers import is_from_registered_pbx
from proxy.features.auth.sender import authenticate, needs_authentication
from proxy.features.toll_fraud.protected import GatewayAndTrustedAddresses, canonical_uri_host
from proxy.gateways.gateway import GatewaySet
from proxy.registrar.lookup import Target
from proxy.sip.uri import parse_uri

_SERVICE_NAME: Final = re.compile(rb"[A-Za-z][A-Za-z._-]*")


def may_save(request: ProxyRequest) -> bool:
    """Return True if the sender of a REGISTER has authenticated, or need not. A trusted address must, too.

    Raises:
        PolicyRestarted: The sender must authenticate first.
    """
    features = request.worker.features
    if len(request.forwarding.authenticated_caller) > 0 or features.get(Authentication) is None:
        return True
    return features.get(DefaultChecks) is None or _require_authentication(request)


def may_relay(request: ProxyRequest, targets: list[Target] | None, gateways: str | GatewaySet | None) -> bool:
    """Return True if a request may go to `targets` or `gateways`. With neither, it follows its Route or Request-URI.

    An unauthenticated caller may reach only phones and named services, and must not claim to be a local user or
    report a state to them. A carrier must not reach a carrier.

    Raises:
        PolicyRestarted: The sender must authenticate first.
    """
    forwarding, features = request.forwarding, request.worker.features
    if len(forwarding.authenticated_caller) > 0 or request.in_dialog or features.get(Authentication) is None:
        return True
    if request.forwarded_by is not None or features.get(DefaultChecks) is None:
        return True
    if request.is_transfer_invite or is_trusted_sender(forwarding):
        is_for_phones = targets is not None and are_phones(targets)
        return is_for_phones or not deny_if_transit(request, targets if gateways is None else gateways)
    if targets is not None and not _poses_as_user(request) and _are_open_to_anyone(forwarding, targets):
        return True
    return _require_authentication(request)


def is_trusted_sender(forwarding: ForwardingState) -> bool:
    """Return True if a request comes from a gateway, a trusted address, or a node that has already checked it."""
    trusted: GatewayAndTrustedAddresses = forwarding.worker.features[GatewayAndTrustedAddresses]
    source = forwarding.source
    if trusted.has_trusted_source(forwarding) or source.host in trusted.cluster_hosts:
        return True
    return forwarding.message.via_count > 1 and (source.host, source.port) in (
        forwarding.worker.server_identity.local_host_ports
    )


def are_phones(targets: list[Target]) -> bool:
    """Return True if all targets are registered contacts."""
    for target in targets:  # noqa: SIM110 - no closures in cdef
        if len(target.aor) == 0:
            return False
    return True


def _poses_as_user(request: ProxyRequest) -> bool:
    """Return True if the sender claims to be a local user, or a server that reports a state such as MWI."""
    if needs_authentication(request) or is_from_registered_pbx(request):
        return True
    return request.method == "NOTIFY" and find_command(request.message) is None  # a command gets 403


def _are_open_to_anyone(forwarding: ForwardingState, targets: list[Target]) -> bool:
    for target in targets:  # noqa: SIM110 - no closures in cdef
        if len(target.aor) == 0 and not _is_named_service(forwarding, target.uri):
            return False
    return True


def _is_named_service(forwarding: ForwardingState, target_uri: bytes) -> bool:
    """Return True for a URI such as sip:voicemail@192.0.2.20, which has no number and nothing that the sender chose."""
    user = parse_uri(target_uri).user
    if not _SERVICE_NAME.fullmatch(user) or user == parse_uri(forwarding.addressed_uri).user:
        return False
    return canonical_uri_host(target_uri) != canonical_uri_host(forwarding.addressed_uri)


def _require_authentication(request: ProxyRequest) -> bool:
    """Restart the policy after authenticating the sender. Return False if it is too late for a challenge."""
    if request.has_unawaited_authorize:
        raise request.make_missing_await_error()
    if request.final_status >= 300 or request.dropped:
        return False
    if request.fork is None and request.final_status == 0:
        raise PolicyRestarted(_authenticate_and_run_policy)
    request.worker.log.warning(
        "unauthenticated request denied",
        source=request.source.host,
        method=request.method,
        call_id=request.message.call_id,
        hint="pass authenticate=False if this service is open to anyone",
    )
    return False


async def _authenticate_and_run_policy(request: ProxyRequest) -> None:
    _undo_policy_changes(request)
    if await authenticate(request) is not None:
        assert request.policy is not None
        await request.policy(request)


def _undo_policy_changes(request: ProxyRequest) -> None:
    """Restore the request as it was received. The dialog stays, because the second run only repeats its settings."""
    forwarding = request.forwarding
    forwarding.message, forwarding.request_uri = request.message, forwarding.addressed_uri
    forwarding.pending_header_changes, forwarding.headers_before_rewrite = None, {}
    forwarding.is_uri_set_by_policy = False
    request._uri = request._values_stored_by_policy = None
    request.rejected_by, request.fallback_response_status = b"", 0
