"""`request.lookup_number()`: finds the owner of a number, and tells a PBX account which number was dialled."""

from __future__ import annotations

from typing import Final

import cython

from proxy.core.history import note_callee
from proxy.core.privacy import asks_for_identity_privacy, is_trusted_address
from proxy.core.proxy_request import ProxyRequest, lookup_contacts
from proxy.core.user import User
from proxy.dialog.call_index import add_label
from proxy.features.auth.authentication import Authentication
from proxy.features.auth.caller_numbers import inbound_call_label, number_in, read_claimed_number
from proxy.features.auth.user_lookup import UserLookup, resolve_alias
from proxy.features.dialog_tracking.profiles import track_call
from proxy.features.pbx_accounts.number_formats import NumberFormats, respell_uri
from proxy.features.sql_location.on_demand import fetch_bindings_of_new_uri
from proxy.numbers.formats import NUMBER_FORMATS
from proxy.registrar.lookup import Target
from proxy.sip.header_ids import FROM, P_ASSERTED_IDENTITY
from proxy.sip.uri import Uri, parse_uri, unescape_user, uri_with

_CALLED_PARTY_LINE: Final = b"P-Called-Party-ID: <sip:%b@%b>\r\n"  # RFC 7315 §4.2


@cython.locals(request=ProxyRequest, number=Uri, uri=Uri, account=User)  # type: ignore[untyped-decorator]
async def lookup_number(request: ProxyRequest, number: Uri, number_format: str) -> list[Target]:
    """Return the contacts of the user who has `number` as name or alias, and who expects any `number_format`."""
    features = request.worker.features
    users, auth = features.get(UserLookup), features.get(Authentication)
    domain = request.worker.registrar.rules.domains.local_domain_for_host(number.host)
    if number.is_sip and number.user and domain and b":" not in domain:  # a carrier dials our IP address
        number = parse_uri(uri_with(number, number.user.partition(b";")[0] or None, domain, None))
    owner = (None if users is None else await resolve_alias(users, number)) or number.raw
    await fetch_bindings_of_new_uri(request, owner)
    phones = lookup_contacts(request, owner, request.method)
    uri = parse_uri(owner)
    account = User(unescape_user(uri.user), uri.host)
    if not phones and owner != number.raw and request.method == "INVITE" and number.user == request.uri.user:
        note_callee(request, account.aor)
    if phones and number_format:
        number = _note_format(request, phones[0].aor, number_format, number)
    if phones and auth is not None and await auth.is_pbx_account(account):
        for phone in phones:
            _address_to_number(phone, number)
        _allow_forwarding(request, account)
    return phones


def _note_format(request: ProxyRequest, aor: bytes, number_format: str, number: Uri) -> Uri:
    """Have the relays to a user write numbers in a format, and return the called number in it."""
    if number_format not in NUMBER_FORMATS:
        raise ValueError(f"number_format must be one of {', '.join(NUMBER_FORMATS)}, not {number_format!r}")
    forwarding = request.forwarding
    forwarding.number_formats = forwarding.number_formats or NumberFormats()
    return parse_uri(respell_uri(number.raw, forwarding.number_formats.add_user(forwarding, aor, number_format)))


def _address_to_number(phone: Target, number: Uri) -> None:
    """Put the dialled number into the Request-URI of each flow. The parameters stay, because they name the trunk."""
    phone.headers += _CALLED_PARTY_LINE % (number.user, number.hostport)
    if phone.remote_binding is None:  # a home node needs the AoR
        phone.uri = uri_with(parse_uri(phone.uri), number.user, None, None)
    if phone.fallback_outbound_flow is not None:
        _address_to_number(phone.fallback_outbound_flow, number)


def _allow_forwarding(request: ProxyRequest, account: User) -> None:
    """Let a PBX account present the caller's number while this call lasts, if that is verified and not withheld."""
    forwarding, worker = request.forwarding, request.worker
    changes = forwarding.header_changes()
    if not forwarding.is_invite or request.in_dialog or worker.dialog_tracker is None:
        return
    asserted = changes.values_after_changes(b"P-Asserted-Identity")
    is_from_user = forwarding.authenticated_caller or request.is_transfer_invite
    if not is_from_user and is_trusted_address(worker, request.source):
        callers = [*asserted[:1], changes.new_header_value(FROM) or request.message.header(FROM)]
    else:  # only what the policy has asserted, usually by `screen_caller_id`
        callers = [changes.new_header_value(P_ASSERTED_IDENTITY)]
    numbers = set(map(number_in, callers)) - {b""}
    if forwarding.number_formats is not None:  # the PBX gets another spelling, which is read as E.164
        numbers = {read_claimed_number(worker, account.aor, number) or number for number in numbers}
    if numbers and not asks_for_identity_privacy(request.message, changes) and track_call(request):
        for number in numbers:
            if forwarding.dialog is not None:  # a spiral has no record of its own
                add_label(forwarding.dialog, inbound_call_label(account.aor, number))
