"""Recognises the sender of a REFER without a digest challenge, which some user agents ignore in a REFER.

A transfer is billed to the transferor, so it needs proof. A request on the connection of the party's INVITE or REGISTER
is such proof. A UDP source address is none, because it can be forged; the operator may accept it for chosen users.
"""

from __future__ import annotations

from collections.abc import Iterable
from fnmatch import fnmatchcase

from proxy.core.proxy_request import ProxyRequest
from proxy.core.user import User
from proxy.dialog.view import Party
from proxy.features.auth.authentication import Authentication
from proxy.features.auth.result_cache import RESULT_FOUND
from proxy.registrar.lookup import lookup


class UdpReferUsers:
    """The users whose REFER is accepted over UDP by its source address (`[auth] udp_refer_users`)."""

    def __init__(self, patterns: Iterable[str]) -> None:
        self.patterns = [pattern.encode() for pattern in patterns]

    def __contains__(self, aor: bytes) -> bool:
        return any(fnmatchcase(aor, pattern) for pattern in self.patterns)


async def find_known_transferor(request: ProxyRequest, auth: Authentication) -> User | None:
    """Return the user who sent an in-dialog REFER, or None if it must be challenged."""
    aor, dialog = request.forwarding.authenticated_caller, request.dialog  # the user at the sender's end of the call
    if not aor or dialog is None or not dialog.has_leg():
        return None
    if not request.source.flow and aor not in (request.worker.features.get(UdpReferUsers) or ()):
        return None
    if not _is_from_authenticated_source(request, dialog.sender(), aor) or not request.ensure_transaction():
        return None
    # The connection may have outlived the user.
    user = auth.user_for_aor(aor)
    result = await auth.user_lookup.lookup(auth.build_subscriber_query(user.name, user.realm, user.domain))
    return user if result is not None and result.lookup_status == RESULT_FOUND else None


def _is_from_authenticated_source(request: ProxyRequest, sender: Party, aor: bytes) -> bool:
    """Return True if a request has the source of a party's INVITE or REGISTER, including its port and connection."""
    source, worker = request.source.hostport_with_uri_params, request.worker
    # A proxy's connection carries the requests of many users, and each party of a call knows the other's tag.
    if request.message.via_count > 1 or sender.route_set or sender.other.address == source:
        return False
    if sender.is_caller and sender.address == source:
        return True
    bindings = lookup(worker.registrar.location_table, aor, "", worker.wall, worker.registrar.error_counts)
    if request.source.flow:
        return any(binding.received == source and not binding.path for binding in bindings)
    # A binding without NAT does not store its source, but the call was sent there.
    return sender.address == source and any(not binding.path for binding in bindings)
