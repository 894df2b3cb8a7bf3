"""The actor: the user for whom a request acts, or a gateway or trusted address, or nobody.

A digest, the dialog leg that sent the request, or a forwarding or a transfer identifies a user. From and the identity
headers count only while `[auth]` is off, because the sender writes them.
"""

from __future__ import annotations

from proxy.core.forwarding import ForwardingState
from proxy.core.privacy import claimed_caller_uri
from proxy.core.proxy_request import ProxyRequest
from proxy.dialog.view import Party
from proxy.features.access.parties import find_user_of_party, initial_host_of, verified_aor
from proxy.features.access.permissions import CARRIER, NOBODY, TRUSTED, Action, Actor, is_permitted
from proxy.features.access.tenants import are_in_same_tenant
from proxy.features.access.transit import find_restricted_role
from proxy.features.auth.authentication import Authentication
from proxy.features.toll_fraud.destinations import is_trusted_source
from proxy.features.toll_fraud.protected import normalize_host_of_address
from proxy.registrar.domains import normalize_domain
from proxy.sip.uri import parse_uri


def find_actor(request: ProxyRequest) -> Actor:
    """Return the user who forwards or transfers a call, and otherwise the request's sender."""
    if request.forwarded_by is not None:
        return _actor_for_user(request.forwarding, request.forwarded_by.aor)
    return find_sender(request.forwarding)


def find_sender(forwarding: ForwardingState) -> Actor:
    """Return the sender of a request. A user remains a user behind a trusted address, such as an edge proxy."""
    aor = forwarding.authenticated_caller or find_user_of_sending_leg(forwarding)
    if aor:
        return _actor_for_user(forwarding, aor)
    if Authentication not in forwarding.worker.features and (domain := _find_claimed_domain(forwarding)):
        return Actor(b"@" + domain)
    if not is_trusted_source(forwarding.worker, forwarding.source):
        return NOBODY
    return CARRIER if find_restricted_role(forwarding) else TRUSTED


def may(request: ProxyRequest, action: Action, owner: bytes) -> bool:
    """Return True if the actor of a request may do an action to what the AoR `owner` owns."""
    return is_permitted(request.worker.registrar.rules.domains, find_actor(request), action, owner)


def find_tenant(request: ProxyRequest) -> bytes:
    """Return the domain of the user for whom a request acts, or else the one that it names; b"" if there is none."""
    if request.forwarded_by is not None:
        return request.forwarded_by.domain
    if caller := request.forwarding.authenticated_caller:
        return caller.rpartition(b"@")[2]
    domains, host = request.worker.registrar.rules.domains, normalize_domain(request.uri.host)
    domain = domains.local_domain_for_host(host) or b""
    # An address of this server stands for the first domain, which is a guess if there are others.
    return domain if domain == host or len(set(domains.domain_by_host.values())) == 1 else b""


def is_in_called_tenant(request: ProxyRequest) -> bool:
    """Return True if the user for whom a request acts is in the tenant that its Request-URI names.

    Until the sender has authenticated, the result follows the claim that `authorize()` would verify.
    """
    forwarding, domains = request.forwarding, request.worker.registrar.rules.domains
    called_domain = domains.local_domain_for_host(request._parsed_uri().host)
    if called_domain is None:
        return False
    user = forwarding.authenticated_caller if request.forwarded_by is None else request.forwarded_by.aor
    if user:
        if user.endswith(b"@" + called_domain):
            return True
        return are_in_same_tenant(domains, _actor_for_user(forwarding, user).aor, called_domain)
    claimed_domain = _find_claimed_domain(forwarding)
    if claimed_domain == called_domain:
        return True
    return len(claimed_domain) > 0 and are_in_same_tenant(domains, claimed_domain, called_domain)


def _actor_for_user(forwarding: ForwardingState, aor: bytes) -> Actor:
    """Return the actor for a verified user.

    A user that is stored under a realm which is no local domain exists in every domain, and acts in the one it names.
    """
    name, _, domain = aor.rpartition(b"@")
    if not forwarding.worker.registrar.rules.domains.is_local_host(domain):
        domain = _find_claimed_domain(forwarding) or domain
    return Actor(name + b"@" + domain)


def _find_claimed_domain(forwarding: ForwardingState) -> bytes:
    """Return the local domain in which the sender claims to be a user, or b""."""
    uri = claimed_caller_uri(forwarding.message) or parse_uri(forwarding.message.from_uri)
    if not forwarding.worker.server_identity.is_local_user_uri(uri):  # such a sender is never challenged
        return b""
    return forwarding.worker.registrar.rules.domains.local_domain_for_host(uri.host) or b""


def find_sending_leg(forwarding: ForwardingState) -> Party | None:
    """Return the party that the tags of an in-dialog request name as its sender; None without a dialog record."""
    observer = forwarding.worker.features.dialog_observer
    dialog = None if observer is None or not forwarding.message.to_tag else observer.find_dialog(forwarding)
    return None if dialog is None or not dialog.has_leg() else dialog.sender()


def find_user_of_sending_leg(forwarding: ForwardingState) -> bytes:
    """Return the user at the end of a tracked call from which a request comes, or b"".

    Each party knows both tags and could pose as the other, so the request must also come from that party's host.
    """
    sender = find_verified_sending_leg(forwarding)
    if sender is None:
        return b""
    worker = forwarding.worker
    is_answered = sender.is_caller or sender.answered_at_ms > 0  # a callee's binding may have expired since then
    return verified_aor(worker, sender) or (find_user_of_party(worker, sender) if is_answered else b"")


def find_verified_sending_leg(forwarding: ForwardingState) -> Party | None:
    """Return the party of a tracked call that has a request's tags, is still in the call, and is at its source."""
    sender, message = find_sending_leg(forwarding), forwarding.message
    if sender is None or message.from_tag == message.to_tag:  # a callee can copy the caller's tag
        return None
    is_at_host = initial_host_of(sender) == normalize_host_of_address(forwarding.source)
    return sender if is_at_host and sender.is_in_call else None
