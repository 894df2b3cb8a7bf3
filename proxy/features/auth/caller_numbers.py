"""Verifies the numbers that an authenticated caller claims, wherever a PBX puts them.

Any user may present its own aliases. A PBX account may also present the caller of a call that it is receiving, which
is how it forwards or transfers that call.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable
from hashlib import blake2b
from typing import Final

from proxy.core.context import WorkerContext
from proxy.core.privacy import IDENTITY_HEADERS, is_anonymous_uri
from proxy.core.request import ServerRequest
from proxy.core.user import User
from proxy.dialog.call_index import find_labelled_call
from proxy.errors import BadMessage
from proxy.features.auth.anonymous import find_registered_domain, parse_first_hop
from proxy.features.auth.known_users import get_home, get_number_owner
from proxy.numbers.formats import read_any_format
from proxy.registrar.domains import is_ip_address
from proxy.sip.header_ids import DIVERSION, FROM, P_ASSERTED_IDENTITY, P_PREFERRED_IDENTITY, REMOTE_PARTY_ID
from proxy.sip.headers import parse_name_addr, rewrite_name_addr, split_commas
from proxy.sip.message import Message
from proxy.sip.uri import Uri, escape_user, parse_uri, unescape_user, uri_with

_IDENTITY_HEADERS: Final = (P_PREFERRED_IDENTITY, P_ASSERTED_IDENTITY, REMOTE_PARTY_ID)
_PUBLIC_NUMBER: Final = re.compile(rb"\+?[0-9]{6,32}")  # an extension would name another user in each tenant
_DIVERSION_REASON: Final = re.compile(rb';\s*reason\s*=\s*"?([a-z-]{1,32})\b')


def number_in(value: bytes | None) -> bytes:
    """Return the user or number in the first address of a header value; b"" if there is none."""
    try:
        return unescape_user(parse_uri(parse_name_addr(split_commas(value or b"")[0]).uri).user.partition(b";")[0])
    except (BadMessage, IndexError):
        return b""


def claims_further_number(message: Message) -> bool:
    """Return True if a request has Diversion, or an identity header with another user than From."""
    values = [value for header in _IDENTITY_HEADERS if (value := message.header(header))]
    own_user = message.from_uri.partition(b"@")[0] + b"@"
    return message.has(DIVERSION) or any(own_user not in value for value in values)


def move_to_dialled_domain(request: ServerRequest, caller: Uri) -> Uri:
    """Return a new call's From with the dialled domain in place of a foreign IP address, which is the PBX's own.

    An address of this server names no domain, so the one in which the PBX is registered is taken instead.
    """
    if request.method != "INVITE" or request.in_dialog or not is_ip_address(caller.host):
        return caller
    domain = request.worker.registrar.rules.domains.local_domain_for_host(request.message.uri.host)
    if domain and (domain != request.message.uri.host or is_ip_address(domain)):
        domain = _find_pbx_domain(request, caller) or domain
    is_usable = domain and b":" not in domain and caller.is_sip
    return parse_uri(uri_with(caller, None, domain, None)) if is_usable else caller


def is_from_registered_pbx(request: ServerRequest) -> bool:
    """Return True for a call whose From has an IP address, and whose sender can authenticate in the dialled domain."""
    caller = parse_uri(request.message.from_uri)
    if request.method != "INVITE" or not is_ip_address(caller.host) or is_anonymous_uri(caller):
        return False
    return _find_pbx_domain(request, caller) == move_to_dialled_domain(request, caller).host


def _find_pbx_domain(request: ServerRequest, caller: Uri) -> bytes:
    """Return the domain of the user whom From or Contact names, if that user is registered from the source; or b""."""
    worker = request.worker
    name, _, domain = get_number_owner(worker, caller.user, b"").rpartition(b"@")
    if domain and b":" not in domain:
        phones = worker.registrar.lookup_targets(parse_uri(b"sip:%b@%b" % (escape_user(name), domain)), "", worker.wall)
        if any(parse_first_hop(phone).host == request.source.host for phone in phones):
            return domain
    return find_registered_domain(request)


def inbound_call_label(account: bytes, caller: bytes) -> bytes:
    """Return the label of a call from the number `caller` to a PBX account."""
    return b"caller " + blake2b(account + b"\0" + caller, digest_size=12).hexdigest().encode()


def has_call_from(worker: WorkerContext, account: bytes, number: bytes) -> bool:
    """Return True if a PBX account has a current call from a public number."""
    if worker.dialog_tracker is None or not _PUBLIC_NUMBER.fullmatch(number):
        return False
    return find_labelled_call(worker.dialog_tracker, inbound_call_label(account, number)) is not None


def read_claimed_number(worker: WorkerContext, account: bytes, number: bytes) -> bytes:
    """Return in E.164 format a public number that a user has written in any format; b"" for anything else."""
    return read_any_format(number.decode("utf-8", "replace"), get_home(worker, account)).encode()


class CallerNumbers:
    """The check of one initial INVITE. `owns_alias` says whether a URI is an alias of the authenticated user."""

    def __init__(
        self, request: ServerRequest, user: User, is_pbx: bool, owns_alias: Callable[[Uri], Awaitable[bool | None]]
    ) -> None:
        self._request, self._user, self._is_pbx, self._owns_alias = request, user, is_pbx, owns_alias

    async def verify(self, is_from_valid: bool) -> None:
        """Set `request.verified_caller_uri`, and correct From and Diversion even if the policy does not screen them."""
        request, is_forwarded = self._request, False
        headers = () if request.verified_caller_uri else (*_IDENTITY_HEADERS, FROM)
        claims = [number_in(request.message.header(header)) for header in headers]
        for number in dict.fromkeys(each for claim in claims for each in self._list_spellings(claim)):
            is_forwarded = self._is_current_caller(number)
            if is_forwarded or await self._is_alias(number):
                request.verified_caller_uri = self._uri_of(number)
                break
        if not is_from_valid:
            self._replace_from()
        if self._is_pbx and (is_forwarded or request.message.has(DIVERSION)):
            await self._replace_diversion()

    def _list_spellings(self, number: bytes) -> list[bytes]:
        """Return a claimed number as it is, and in E.164 format if it has another, as is usual for a PBX."""
        is_other_format = number.isdigit() and number != self._user.name
        e164 = read_claimed_number(self._request.worker, self._user.aor, number) if is_other_format else b""
        return [number, e164] if e164 else [number]

    async def _is_alias(self, number: bytes) -> bool:
        if number in (b"", self._user.name):
            return False
        uri = parse_uri(self._uri_of(number))
        return not is_anonymous_uri(uri) and bool(await self._owns_alias(uri))

    def _is_current_caller(self, number: bytes) -> bool:
        """Return True if a PBX account has a call from this number. An emergency call must show where it comes from."""
        worker = self._request.worker
        if not self._is_pbx or worker.emergency_call_matcher.has_emergency_request_uri(self._request.message):
            return False
        return has_call_from(worker, self._user.aor, number)

    def _replace_from(self) -> None:
        request = self._request
        uri, sender = request.verified_caller_uri or self._uri_of(self._user.name), request.message.from_addr
        if is_anonymous_uri(parse_uri(sender.uri)):  # the unverified claim is in an identity header
            for name in IDENTITY_HEADERS:
                request.forwarding.header_changes().remove(name)
        else:
            request.forwarding.rewrite_from_to_or_call_id(FROM, rewrite_name_addr(sender, sender.display, uri))

    async def _replace_diversion(self) -> None:
        """Name one of the account's numbers as the only diverting user (RFC 5806)."""
        received = self._request.message.header(DIVERSION) or b""
        number, reason = number_in(received), _DIVERSION_REASON.search(received)
        owned = [each for each in self._list_spellings(number) if await self._is_alias(each)]
        uri = self._uri_of(owned[0] if owned else self._user.name)
        changes = self._request.forwarding.header_changes()
        changes.remove(b"Diversion")
        changes.add(b"Diversion", b"<%b>;reason=%b;counter=1" % (uri, reason[1] if reason else b"unknown"))

    def _uri_of(self, number: bytes) -> bytes:
        domain = self._user.domain
        return b"sip:%b@%b" % (escape_user(number), b"[%b]" % domain.strip(b"[]") if b":" in domain else domain)
