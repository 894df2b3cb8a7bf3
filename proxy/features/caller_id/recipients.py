"""Classifies the destination of a relay, because the right caller ID depends on who receives it."""

from __future__ import annotations

from typing import Final, NamedTuple

from proxy.core.proxy_request import ProxyRequest
from proxy.core.targets import target_for_request_uri
from proxy.features.access.actor import find_tenant
from proxy.features.access.transit import Destination, list_gateway_roles
from proxy.features.auth.caller_numbers import number_in
from proxy.features.auth.directory_records import is_public_number
from proxy.features.auth.known_users import get_number_owner
from proxy.gateways.roles import CARRIER, VOICEMAIL
from proxy.registrar.lookup import Target

PHONE: Final = "phone"
SERVICE: Final = "service"  # a server that is no gateway, and is called by a name or an extension


class Recipients(NamedTuple):
    """The parties that one relay reaches."""

    roles: set[str]  # those of gateways, `PHONE` and `SERVICE`
    users: set[bytes]  # the AoRs of the phones
    mailbox: bytes  # the AoR of the called user if a voicemail server gets the call, and otherwise empty

    def list_users(self) -> list[bytes]:
        """Return the AoRs whose phones or mailbox are reached."""
        return [*self.users, self.mailbox] if self.mailbox else [*self.users]


def find_recipients(request: ProxyRequest, destination: Destination) -> Recipients:
    """Return the parties at a relay's destination."""
    if destination is None:
        destination = [target_for_request_uri(request.forwarding)]
    if isinstance(destination, list):
        roles = {role for target in destination for role in _list_target_roles(request, target)}
        users = {target.aor for target in destination if target.aor}
    else:
        roles, users = list_gateway_roles(request.forwarding, destination), set()
    return Recipients(roles, users, _find_called_user(request) if VOICEMAIL in roles else b"")


def _list_target_roles(request: ProxyRequest, target: Target) -> set[str]:
    """Return the roles of a target. A server that is no gateway counts as a carrier if it gets a public number."""
    if target.aor:
        return {PHONE}
    is_public = request.is_emergency or is_public_number(number_in(b"<%b>" % target.uri).decode("utf-8", "replace"))
    return list_gateway_roles(request.forwarding, [target]) or {CARRIER if is_public else SERVICE}


def _find_called_user(request: ProxyRequest) -> bytes:
    domain = request.worker.registrar.rules.domains.local_domain_for_host(request.uri.host) or find_tenant(request)
    return get_number_owner(request.worker, request.uri.user, domain)
