"""Finds the stored name that is presented for a caller, in place of whatever name the phone sends."""

from __future__ import annotations

from proxy.core.proxy_request import ProxyRequest
from proxy.features.auth.known_users import get_number_owner, get_profile
from proxy.sip.uri import parse_uri


def find_display_name(request: ProxyRequest) -> bytes:
    """Return the display name of the user whose verified number a request presents; b"" if there is none."""
    worker, account = request.worker, request.forwarding.authenticated_caller
    if request.verified_caller_uri:  # a forwarded call presents its original caller
        uri = parse_uri(request.verified_caller_uri)
        domain = worker.registrar.rules.domains.local_domain_for_host(uri.host)
        account = get_number_owner(worker, uri.user, domain) if domain else b""
    elif not account and request.forwarded_by is not None:
        account = request.forwarded_by.aor
    return get_profile(worker, account).display_name.encode() if account else b""
