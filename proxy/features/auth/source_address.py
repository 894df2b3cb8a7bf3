"""Authentication by source address: a request from a user's listed address needs no digest."""

from __future__ import annotations

import re
from typing import Final

from proxy.core.privacy import claimed_caller_uri
from proxy.core.proxy_request import ProxyRequest
from proxy.core.user import User
from proxy.errors import BadMessage
from proxy.features.auth.anonymous import anonymous_caller_uri, parse_first_hop
from proxy.features.auth.authentication import Authentication
from proxy.features.auth.authorization import admit_without_digest
from proxy.features.auth.caller_numbers import has_call_from
from proxy.features.auth.directory_records import is_public_number
from proxy.features.auth.subscriber import has_password
from proxy.features.auth.trunk_accounts import AddressOwner, TrunkAccounts, select_address_owner
from proxy.features.auth.user_lookup import resolve_alias
from proxy.limits.counters import AUTH_ACCEPTED_BY_ADDRESS
from proxy.registrar.lookup import lookup
from proxy.sip.browsers import is_browser
from proxy.sip.header_ids import AUTHORIZATION, CONTACT, PROXY_AUTHORIZATION, TO
from proxy.sip.headers import contact_uri, rewrite_name_addr
from proxy.sip.uri import Uri, parse_uri, unescape_user, uri_with

_URI_CHARACTER: Final = re.compile(rb"%[0-9A-Fa-f]{2}|.", re.DOTALL)
_MIN_DISTINCT_PREFIX_CHARS: Final = 3


def find_address_owner(request: ProxyRequest) -> AddressOwner | None:
    """Return the user whom a request's source address and tech prefix name, unless it registers or has credentials.

    An in-dialog request has no tech prefix, so the call's caller decides among the users who share an address.
    """
    trunks, message = request.worker.features.get(TrunkAccounts), request.message
    if trunks is None or request.method == "REGISTER" or message.has(PROXY_AUTHORIZATION) or message.has(AUTHORIZATION):
        return None
    if trunks.last_checked_request is not message:  # `must_authenticate` and `authorize` ask in turn
        owners = [] if is_browser(request.source) else trunks.list_address_owners(request.source.host)
        trunks.last_address_owner = _select_owner(request, owners) if owners else None
        trunks.last_checked_request = message
    owner: AddressOwner | None = trunks.last_address_owner
    return owner


def _select_owner(request: ProxyRequest, owners: list[AddressOwner]) -> AddressOwner | None:
    if not request.in_dialog:
        owner = select_address_owner(owners, dialled := unescape_user(request.message.uri.user))
        if owner is None and (users := [each.aor for each in owners if dialled.startswith(each.prefix)]):
            request.worker.log.warning("address belongs to several users", users=b", ".join(users[:5]))
        return owner
    dialog = request.dialog
    if dialog is not None and dialog.has_leg() and (party := dialog.sender().account):
        return next((AddressOwner(party, b"") for owner in owners if owner.aor == party), None)
    return select_address_owner(owners, b"")


async def is_from_other_user(request: ProxyRequest, auth: Authentication, account: bytes) -> bool:
    """Return True if a request from an account's address comes from another user, such as a phone in the same office.

    A PBX may name another user too, when it forwards that user's call or presents a number that is not its own.
    """
    claimed, is_own_domain = _find_claimed_user(request, account)
    if claimed is None:
        return False
    worker, domains = request.worker, request.worker.registrar.rules.domains
    owner = await resolve_alias(auth.user_lookup, claimed)
    user = auth.user_for_aor(domains.aor_key_for_uri(claimed if owner is None else parse_uri(owner)))
    if user.aor == account:
        return False
    phones = lookup(worker.registrar.location_table, user.aor, "", worker.wall)
    if any(parse_first_hop(phone).host == request.source.host for phone in phones):
        return True
    # The phone of a suspended user has no binding. But a challenge must not stop the emergency call of a PBX.
    if not is_own_domain or request.is_emergency or has_call_from(worker, account, unescape_user(claimed.user)):
        return False
    stored = await auth.user_lookup.lookup(auth.build_subscriber_query(user.name, user.realm, user.domain))
    return stored is not None and has_password(stored.encoded_rows)


def _find_claimed_user(request: ProxyRequest, account: bytes) -> tuple[Uri | None, bool]:
    """Return the local URI that a request's sender names, and whether it names one of our domains as phones do."""
    message, domains = request.message, request.worker.registrar.rules.domains
    try:
        uri = claimed_caller_uri(message)
        if uri is None:  # a phone that withholds its number still has its name in Contact
            name, host = parse_uri(contact_uri(message.header(CONTACT) or b"")).user, anonymous_caller_uri(request).host
        else:
            name, host = uri.user.partition(b";")[0], uri.host
        is_local = domains.is_local_host(host)
        domain = domains.local_domain_for_host(host if is_local else message.uri.host)
        if not name or not domain or b":" in domain:
            return None, False
        # Our IP address stands for the first domain, whose extensions say nothing about another tenant's PBX.
        is_phones_domain = is_local and (domain == host or account.endswith(b"@" + domain))
        if not is_local and not is_public_number(unescape_user(name).decode("utf-8", "replace")):
            return None, False  # a PBX's own extension 100 is not our user 100
        return parse_uri(b"sip:%b@%b" % (name, domain)), is_phones_domain
    except BadMessage:
        return None, False


async def authorize_by_address(
    request: ProxyRequest, auth: Authentication, owner: AddressOwner, must_own_uri: bool
) -> User | None:
    """Return the user; None if one of the checks that follow every digest has sent a rejection."""
    user = await admit_without_digest(request, auth, auth.user_for_aor(owner.aor), must_own_uri)
    if user is not None:
        request.worker.counters.add(AUTH_ACCEPTED_BY_ADDRESS, 1)
    return user


def remove_tech_prefix(request: ProxyRequest, prefix: bytes) -> None:
    """Remove a prefix from the received Request-URI, and from To, where carriers and other users would see it."""
    if not prefix or request.forwarding.request_uri != request.message.request_uri:
        return
    uri, to = request.message.uri, request.message.to_addr
    number = _remove_from_request_uri(request, len(prefix))
    if request.worker.emergency_call_matcher.is_emergency_number(number):
        request.message.has_prefixed_emergency_number = True
    called = parse_uri(to.uri)
    if number and called.is_sip and unescape_user(called.user) == unescape_user(uri.user):
        new_to = rewrite_name_addr(to, to.display, uri_with(called, number, None, None))
        request.forwarding.rewrite_from_to_or_call_id(TO, new_to)


def remove_tech_prefix_from_target(request: ProxyRequest, user: User) -> None:
    """Remove a user's prefix from the target of its transfer or redirect, unless a number could start with it."""
    trunks, forwarding = request.worker.features.get(TrunkAccounts), request.forwarding
    if trunks is None or not forwarding.uri_from_3xx_or_refer:
        return
    number = unescape_user(request.uri.user)
    if number != unescape_user(parse_uri(forwarding.uri_from_3xx_or_refer).user):  # it has been removed already
        return
    prefixes = [each for each in trunks.list_tech_prefixes(user.aor) if len(each) >= _MIN_DISTINCT_PREFIX_CHARS]
    if length := max((len(each) for each in prefixes if number.startswith(each)), default=0):
        _remove_from_request_uri(request, length)


def _remove_from_request_uri(request: ProxyRequest, length: int) -> bytes:
    """Remove the first characters of the number in the Request-URI, and return the rest."""
    uri = request.uri
    number = b"".join(_URI_CHARACTER.findall(uri.user)[length:])
    request.set_request_uri(uri_with(uri, number, None, None) if uri.is_sip else uri.scheme + b":" + number)
    return number
