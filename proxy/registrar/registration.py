"""Parsing and validation of a REGISTER, before any table access (RFC 3261 §10.3)."""

from __future__ import annotations

import cython

from proxy.constants import SIP_PORT
from proxy.errors import BadMessage, RequestRejected
from proxy.limits.bounds import (
    MAX_CONTACT_BYTES,
    MAX_CSEQ,
    MAX_PATH_HEADER_BYTES,
    MAX_SIP_INSTANCE_BYTES,
    MAX_USER_AGENT_BYTES,
)
from proxy.registrar.domains import is_ip_address
from proxy.registrar.methods import ALL_METHODS_MASK
from proxy.registrar.push import parse_push_contact
from proxy.registrar.rules import RegistrarRules
from proxy.registrar.source_hosts import is_next_hop_the_register_sender, source_and_via_hosts
from proxy.sip.address import Address
from proxy.sip.header_ids import ALLOW, CONTACT, EXPIRES, PATH, REQUIRE, SUPPORTED, USER_AGENT, VIA
from proxy.sip.headers import ContactValue, parse_contacts, parse_expires, parse_routes
from proxy.sip.message import Message
from proxy.sip.patching import via_matches_source
from proxy.sip.uri import Uri, aor_key, parse_uri, uri_has_host

if not cython.compiled:
    from proxy.sip.grammar import contains_text, slice_bytes

_MAX_EXPIRY_TIME = 0xFFFF_FFFF  # the latest expiry time that a record can store
_EMPTY_PUSH_TOKEN_DICT: dict[bytes, bytes] = {}

# index into `Message.to_offsets`, as defined in proxy/sip/values.py
_URI_START_INDEX_IN_TO_OFFSETS = 2


@cython.freelist(16)
@cython.cclass
class ParsedRegister:
    """The parsed content of one REGISTER request, independent of the stored bindings."""

    now_s: int
    now_ms: int
    registrar_rules: RegistrarRules
    source: Address
    received_address: bytes  # source host:port if the phone is behind a NAT, otherwise empty
    socket: bytes
    call_id: bytes
    cseq: int
    aor: bytes
    aor_at_alias: bytes  # the key under which OpenSIPS stores a user of one of our addresses, if it differs
    contacts: list[ContactValue]
    has_wildcard_contact: bool
    default_expires: int  # expiry for contacts without an expires parameter
    path: bytes
    supports_path: bool
    allowed_methods_mask: int
    user_agent: bytes
    push_tokens: dict[bytes, bytes]  # push token (or b"") for each contact with push parameters
    feature_caps: bytes  # Feature-Caps lines for the response
    request: Message

    def source_hosts_for_fraud_check(self, contact: ContactValue) -> bytes:
        """Return the REGISTER's source and Via hosts, to be stored with the binding of `contact`.

        Toll fraud protection needs them for a binding that points to another host. The result is
        empty if requests for the binding go to the host that sent the REGISTER.
        """
        if is_next_hop_the_register_sender(contact.uri, self.received_address, self.path, self.source):
            return b""
        return source_and_via_hosts(self.request, self.source)

    def requested_expires(self, contact: ContactValue) -> int:
        """Return the expiry in seconds requested for `contact` (RFC 3261 §10.2.1.1)."""
        return self.default_expires if contact.expires < 0 else contact.expires

    def expiry_time(self, contact: ContactValue) -> int:
        """Return the Unix time at which the binding of `contact` will expire."""
        push = self.registrar_rules.push
        if push is not None and self.push_tokens.get(contact.uri):
            return self.now_s + push.granted_expires(self.requested_expires(contact))
        seconds = self.registrar_rules.granted_expires(self.requested_expires(contact))
        if self.received_address and 0 < self.registrar_rules.nat_expires < seconds:
            seconds = self.registrar_rules.nat_expires
        expires = self.now_s + seconds
        return expires if expires < _MAX_EXPIRY_TIME else _MAX_EXPIRY_TIME


def parse_register_request(
    request: Message, source: Address, listener: bytes, now: int, now_ms: int, rules: RegistrarRules
) -> ParsedRegister:
    """Parse and validate a REGISTER; raise `BadMessage` or `RequestRejected` to reject it."""
    # Bypass the constructor: a call with six arguments has a measurable cost per REGISTER.
    registration = ParsedRegister.__new__(ParsedRegister)
    registration.now_s = now
    registration.now_ms = now_ms
    registration.registrar_rules = rules
    registration.source = source
    registration.request = request
    registration.received_address = b""
    registration.socket = listener
    registration.call_id = request.call_id
    registration.cseq = request.cseq
    registration.contacts = []
    registration.has_wildcard_contact = False
    registration.default_expires = 0
    registration.aor_at_alias = registration.path = b""
    registration.supports_path = False
    registration.allowed_methods_mask = ALL_METHODS_MASK
    registration.user_agent = registration.feature_caps = b""
    registration.push_tokens = _EMPTY_PUSH_TOKEN_DICT
    if request.has(REQUIRE):
        _check_require_options(request.values(REQUIRE), rules)
    if request.has(PATH) and rules.accepts_path:
        _read_path(registration, request)
    to_uri = slice_bytes(
        request.data,
        request.to_offsets[_URI_START_INDEX_IN_TO_OFFSETS],
        request.to_offsets[_URI_START_INDEX_IN_TO_OFFSETS + 1],
    )
    parsed_to_uri = parse_uri(to_uri)
    _read_aor(registration, parsed_to_uri)
    if not uri_has_host(request.request_uri, parsed_to_uri.host):
        _check_request_uri_domain(request.uri, parsed_to_uri.host, rules)
    if request.has(CONTACT):
        _read_contacts(registration, request)
        if not registration.path and (source.transport or is_behind_nat(request, source, registration.contacts)):
            registration.received_address = source.hostport_with_uri_params
    return registration


def _read_aor(registration: ParsedRegister, to_uri: Uri) -> None:
    """Set `registration.aor` from the To URI of a REGISTER. Reject the request with 404 if the
    URI's domain is not local (RFC 3261 §10.3, step 5), unless `[registrar] any_domain` is set.
    """
    if not to_uri.is_sip or not to_uri.user:
        raise BadMessage("Not Found", 404)
    domains = registration.registrar_rules.domains
    domain = domains.local_domain_for_host(to_uri.host)
    if domain is None:
        if not domains.accepts_any_domain:
            raise BadMessage("Domain Not Served Here", 404)
        domain = domains.domain_for_foreign_users
    registration.aor = aor_key(to_uri, domain)
    if domain != to_uri.host and (key := aor_key(to_uri)) != registration.aor:
        registration.aor_at_alias = key


def _check_request_uri_domain(request_uri: Uri, domain: bytes, rules: RegistrarRules) -> None:
    """Check that a REGISTER's Request-URI names a local domain (RFC 3261 §10.3, step 1).

    The host may be the AoR's `domain` or any other name of this server. Many phones put the
    server's host name there, some in upper case. Raise `BadMessage` with 404 for another host, or
    with 416 if the URI is not a SIP URI.
    """
    if not request_uri.is_sip:
        raise BadMessage("Unsupported URI Scheme", 416)
    if (
        not uri_has_host(b"sip:" + request_uri.host, domain)
        and rules.domains.local_domain_for_host(request_uri.host) is None
        and not rules.domains.accepts_any_domain
    ):
        raise BadMessage("Not the Registrar of This Domain", 404)


def is_behind_nat(request: Message, source: Address, contacts: list[ContactValue] | None) -> bool:
    """Return True if a REGISTER's Via or Contact address differs from its source address.

    Requests for its contacts must then go to the source address. A different port alone counts only
    if the phone asked for rport (RFC 3581 §3). Contacts are not compared if the REGISTER came
    through another proxy, because the source is then that proxy.

    If `contacts` is None, the Contact headers are parsed here, unless the host in Via decides.
    """
    if not via_matches_source(request, source):
        return True
    if contacts is None:
        contacts = parse_contacts(request.headers(CONTACT))
    if request.wants_rport() and (request.sent_by_port() or SIP_PORT) != source.port:
        return True
    if request.next_header_index(request.first_header_index(VIA)) >= 0:
        return False
    for contact in contacts:
        if contact.is_wildcard:
            continue
        if uri_has_host(contact.uri, source.host) and not contains_text(contact.uri, b":0"):
            continue
        uri = parse_uri(contact.uri)
        if uri.host != source.host:
            if is_ip_address(uri.host):
                return True
        elif uri.port == 0 and contains_text(contact.uri, b"]:0" if source.is_v6 else b":0"):
            return True  # the phone does not know its own port
    return False


def _check_require_options(options: list[bytes], rules: RegistrarRules) -> None:
    supported = (b"outbound", b"path") if rules.accepts_path else (b"outbound",)
    unsupported = [option for option in options if option.lower() not in supported]
    if unsupported:
        lines = b"Unsupported: " + b", ".join(unsupported) + b"\r\n"
        raise RequestRejected("Bad Extension", 420, lines)


def _read_path(registration: ParsedRegister, request: Message) -> None:
    """Read and validate the Path headers of a REGISTER (RFC 3327 §5.3).

    With the path mode `strict`, a REGISTER that lacks `Supported: path` gets 420. The RFC
    recommends that, but most phones need the mode `lazy`, which accepts it.
    """
    values = request.values(PATH)
    registration.path = b", ".join(values)
    supported = [option.lower() for option in request.values(SUPPORTED)]
    registration.supports_path = b"path" in supported
    if registration.registrar_rules.requires_path_support and not registration.supports_path:
        lines = b"Unsupported: path\r\nPath: " + registration.path + b"\r\n"
        raise RequestRejected("Bad Extension", 420, lines)
    if len(registration.path) > MAX_PATH_HEADER_BYTES:
        raise BadMessage("Path too long", 400)
    parse_routes(values)


def _read_contacts(registration: ParsedRegister, request: Message) -> None:
    rules = registration.registrar_rules
    contacts = parse_contacts(request.headers(CONTACT))
    expires = request.header(EXPIRES)
    registration.default_expires = rules.default_expires if expires is None else parse_expires(expires)
    registration.contacts = contacts
    for contact in contacts:
        if rules.push is not None and contains_text(contact.uri, b";pn-"):
            _read_push_parameters(registration, contact)
        if contact.is_wildcard:
            # `*` may only remove all bindings (§10.3, step 6). The parser has checked that it is
            # alone.
            if expires is None or registration.default_expires != 0:
                raise BadMessage("Contact * needs Expires 0 and no other Contact", 400)
            registration.has_wildcard_contact = True
        elif rules.is_too_brief(registration.requested_expires(contact)):
            lines = b"Min-Expires: " + str(rules.min_expires).encode() + b"\r\n"
            raise RequestRejected("Interval Too Brief", 423, lines)
    allow = request.header(ALLOW)
    if allow is not None:
        if request.next_header_index(request.first_header_index(ALLOW)) >= 0:
            allow = b",".join(request.headers(ALLOW))
        registration.allowed_methods_mask = rules.allow_header_to_method_mask(allow)
    user_agent = request.header(USER_AGENT)
    if user_agent is not None:
        registration.user_agent = (
            user_agent if len(user_agent) <= MAX_USER_AGENT_BYTES else user_agent[:MAX_USER_AGENT_BYTES]
        )


def _read_push_parameters(registration: ParsedRegister, contact: ContactValue) -> None:
    """Separate the push parameters (RFC 8599) from a contact's URI."""
    rules = registration.registrar_rules
    assert rules.push is not None
    push = parse_push_contact(
        contact, registration.requested_expires(contact), rules.rejects_short_expires_with_423, rules.push
    )
    contact.uri = push.contact
    if not registration.push_tokens:
        registration.push_tokens = {}
    registration.push_tokens[push.contact] = push.token
    registration.feature_caps = push.feature_caps or registration.feature_caps


def validate_contact(contact: ContactValue) -> Uri:
    """Return a contact's parsed URI; raise `BadMessage` if the contact cannot be stored."""
    if len(contact.uri) > MAX_CONTACT_BYTES:
        raise BadMessage("Contact too long", 400)
    instance = contact.instance
    if len(instance) > MAX_SIP_INSTANCE_BYTES or b'"' in instance or b"\\" in instance:
        raise BadMessage("Bad +sip.instance", 400)
    uri = parse_uri(contact.uri)
    if not uri.is_sip:
        raise BadMessage("Contact is not a SIP URI", 400)
    return uri


def contact_reg_id(contact: ContactValue) -> int:
    """Return a contact's reg-id if it also has an instance (RFC 5626 §4.2), otherwise 0."""
    return contact.reg_id if contact.instance and 0 < contact.reg_id <= MAX_CSEQ else 0
