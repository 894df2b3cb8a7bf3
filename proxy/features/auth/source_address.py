"""Authentication by source address: a request from a user's listed address needs no digest."""

from __future__ import annotations

import re
from typing import Final

from proxy.core.privacy import claimed_caller_uri
from proxy.core.proxy_request import ProxyRequest
from proxy.core.user import User
from proxy.errors import BadMessage
from proxy.features.auth.anonymous import anonymous_caller_uri
from proxy.features.auth.authentication import Authentication, admit_without_digest
from proxy.features.auth.caller_numbers import has_call_from
from proxy.features.auth.directory_records import is_public_number
from proxy.features.auth.result_cache import RESULT_FOUND
from proxy.features.auth.trunk_accounts import AddressOwner, TrunkAccounts, select_address_owner
from proxy.features.auth.user_lookup import resolve_alias
from proxy.features.toll_fraud.protected import canonical_uri_host, normalize_host_of_address
from proxy.limits.counters import AUTH_ACCEPTED_BY_ADDRESS
from proxy.registrar.lookup import lookup
from proxy.sip.header_ids import AUTHORIZATION, CONTACT, PROXY_AUTHORIZATION, TO
from proxy.sip.headers import contact_uri, rewrite_name_addr
from proxy.sip.uri import Uri, parse_uri, unescape_user, uri_with

_URI_CHARACTER: Final = re.compile(rb"%[0-9A-Fa-f]{2}|.", re.DOTALL)


def find_address_owner(request: ProxyRequest) -> AddressOwner | None:
    """Return the user whom a request's source address and tech prefix name, unless it registers or has credentials.

    An in-dialog request has no tech prefix, so the call's caller decides among the users who share an address.
    """
    trunks, message = request.worker.features.get(TrunkAccounts), request.message
    if trunks is None or request.method == "REGISTER" or message.has(PROXY_AUTHORIZATION) or message.has(AUTHORIZATION):
        return None
    owners = trunks.list_address_owners(normalize_host_of_address(request.source))
    if not owners:
        return None
    if not request.in_dialog:
        owner = select_address_owner(owners, dialled := unescape_user(message.uri.user))
        if owner is None and (users := [each.aor for each in owners if dialled.startswith(each.prefix)]):
            request.worker.log.warning("address belongs to several users", users=b", ".join(users[:5]))
        return owner
    dialog = request.dialog
    if dialog is not None and dialog.has_leg() and (party := dialog.sender().account):
        return next((AddressOwner(party, b"") for owner in owners if owner.aor == party), None)
    return select_address_owner(owners, b"")


async def is_from_other_user(request: ProxyRequest, auth: Authentication, account: bytes) -> bool:
    """Return True if a request from an account's address names another user, such as a phone in the same office.

    A PBX that forwards the call of another user names that user too, but has no phone of that user behind it.
    """
    claimed = _find_claimed_user(request, account)
    if claimed is None:
        return False
    worker, domains = request.worker, request.worker.registrar.rules.domains
    owner = await resolve_alias(auth.user_lookup, claimed)
    user = auth.user_for_aor(domains.aor_key_for_uri(claimed if owner is None else parse_uri(owner)))
    if user.aor == account:
        return False
    if owner is None:
        stored = await auth.user_lookup.lookup(auth.build_subscriber_query(user.name, user.realm, user.domain))
        if stored is None or stored.lookup_status != RESULT_FOUND:  # an outage must not stop the trunk's calls
            return False
    if not has_call_from(worker, account, unescape_user(claimed.user)):
        return True
    phones = lookup(worker.registrar.location_table, user.aor, "", worker.wall)
    hosts = [canonical_uri_host(b"sip:" + each.received if each.received else each.uri) for each in phones]
    return normalize_host_of_address(request.source) in hosts


def _find_claimed_user(request: ProxyRequest, account: bytes) -> Uri | None:
    """Return the local URI under which a request's sender would have its own password; None if it names none."""
    message, domains = request.message, request.worker.registrar.rules.domains
    try:
        uri = claimed_caller_uri(message)
        if uri is None:  # a phone that withholds its number still has its name in Contact
            name, host = parse_uri(contact_uri(message.header(CONTACT) or b"")).user, anonymous_caller_uri(request).host
        else:
            name, host = uri.user.partition(b";")[0], uri.host
        if not domains.is_local_host(host):
            # A PBX's own extension 100 is not our user 100.
            is_number = is_public_number(unescape_user(name).decode("utf-8", "replace"))
            host = message.uri.host if is_number else b""
        domain = domains.local_domain_for_host(host) if name and host else None
        if domain and domain != host and not is_public_number(name.decode("utf-8", "replace")):
            # Our IP address stands for the first domain, whose extensions say nothing about another tenant's PBX.
            domain = domain if account.endswith(b"@" + domain) or _is_registered(request, name, domain) else None
        return parse_uri(b"sip:%b@%b" % (name, domain)) if domain and b":" not in domain else None
    except BadMessage:
        return None


def _is_registered(request: ProxyRequest, name: bytes, domain: bytes) -> bool:
    worker = request.worker
    return bool(lookup(worker.registrar.location_table, unescape_user(name) + b"@" + domain, "", worker.wall))


async def authorize_by_address(
    request: ProxyRequest, auth: Authentication, owner: AddressOwner, must_own_uri: bool
) -> User | None:
    """Remove the tech prefix and return the user; None if a check that follows every digest has sent a rejection."""
    if owner.prefix and request.forwarding.request_uri == request.message.request_uri:
        _remove_tech_prefix(request, len(owner.prefix))
    user = await admit_without_digest(request, auth, auth.user_for_aor(owner.aor), must_own_uri)
    if user is not None:
        request.worker.counters.add(AUTH_ACCEPTED_BY_ADDRESS, 1)
    return user


def _remove_tech_prefix(request: ProxyRequest, length: int) -> None:
    """Remove the prefix from the Request-URI, and from To, where carriers and other users would see it."""
    uri, to = request.message.uri, request.message.to_addr
    number = b"".join(_URI_CHARACTER.findall(uri.user)[length:])
    request.set_request_uri(uri_with(uri, number, None, None) if uri.is_sip else uri.scheme + b":" + number)
    if request.worker.emergency_call_matcher.is_emergency_number(number):
        request.message.has_prefixed_emergency_number = True
    called = parse_uri(to.uri)
    if number and called.is_sip and unescape_user(called.user) == unescape_user(uri.user):
        new_to = rewrite_name_addr(to, to.display, uri_with(called, number, None, None))
        request.forwarding.rewrite_from_to_or_call_id(TO, new_to)
