"""What one REGISTER asks for, read and judged before any table is looked at (RFC 3261 §10.3)."""

from __future__ import annotations

import cython

from proxy.constants import SIP_PORT
from proxy.errors import BadMessage, Refused
from proxy.limits.bounds import (
    CONTACT_BYTES,
    CSEQ,
    INSTANCE_BYTES,
    PATH_BYTES,
    USER_AGENT_BYTES,
)
from proxy.registrar.domains import is_address
from proxy.registrar.methods import ALL_METHODS
from proxy.registrar.provenance import hosts_passed, leads_to_source
from proxy.registrar.push import read_push
from proxy.registrar.rules import RegistrarRules
from proxy.sip.address import Address
from proxy.sip.header_ids import ALLOW, CONTACT, EXPIRES, PATH, REQUIRE, SUPPORTED, USER_AGENT, VIA
from proxy.sip.headers import ContactValue, parse_contacts, parse_expires, parse_routes
from proxy.sip.message import Message
from proxy.sip.patching import is_sent_by
from proxy.sip.uri import Uri, aor_key, former_aor_key, names_host, parse_uri

if not cython.compiled:
    from proxy.sip.grammar import cut, holds

LAST_SECOND = 0xFFFF_FFFF  # as far as a record's expiry reaches
NO_PUSHES: dict[bytes, bytes] = {}

TO_URI = 2  # the slot of Message.to_at, as proxy/sip/values.py numbers them


@cython.freelist(16)
@cython.cclass
class Registration:
    """One REGISTER's wishes; nothing in it depends on what the table holds."""

    now: int
    now_ms: int
    rules: RegistrarRules
    source: Address
    received: bytes  # the source as hostport, of a phone behind NAT; else empty
    socket: bytes
    call_id: bytes
    cseq: int
    aor: bytes
    former: bytes  # what the phones of version 0.1.0 are found by, where that was something else
    contacts: list[ContactValue]
    star: bool
    seconds: int  # for a contact that says nothing itself
    path: bytes
    supports_path: bool
    methods: int
    user_agent: bytes
    pushes: dict[bytes, bytes]  # by the contacts that speak of it: what wakes the phone, or b""
    features: bytes  # header lines about that
    request: Message

    def registered_from(self, contact: ContactValue) -> bytes:
        """Return the REGISTERED_FROM field for the binding of `contact`; empty if it needs none."""
        if leads_to_source(contact.uri, self.received, self.path, self.source):
            return b""
        return hosts_passed(self.request, self.source)

    def wish(self, contact: ContactValue) -> int:
        """How many seconds are asked for `contact` (§10.2.1.1)."""
        return self.seconds if contact.expires < 0 else contact.expires

    def until(self, contact: ContactValue) -> int:
        """When the binding of `contact` will run out."""
        push = self.rules.push
        if push is not None and self.pushes.get(contact.uri):
            return self.now + push.granted(self.wish(contact))
        seconds = self.rules.granted(self.wish(contact))
        if self.received and 0 < self.rules.nat_expires < seconds:
            seconds = self.rules.nat_expires
        expires = self.now + seconds
        return expires if expires < LAST_SECOND else LAST_SECOND


def read_registration(
    request: Message,
    source: Address,
    listener: bytes,
    now: int,
    now_ms: int,
    rules: RegistrarRules,
) -> Registration:
    """The registration a REGISTER asks for; BadMessage (or Refused) when it may not have it."""
    # No constructor: this is made for every REGISTER, and a call with six arguments shows.
    wanted = Registration.__new__(Registration)
    wanted.now = now
    wanted.now_ms = now_ms
    wanted.rules = rules
    wanted.source = source
    wanted.request = request
    wanted.received = b""
    wanted.socket = listener
    wanted.call_id = request.call_id
    wanted.cseq = request.cseq
    wanted.contacts = []
    wanted.star = False
    wanted.seconds = 0
    wanted.former = wanted.path = b""
    wanted.supports_path = False
    wanted.methods = ALL_METHODS
    wanted.user_agent = wanted.features = b""
    wanted.pushes = NO_PUSHES
    if request.has(REQUIRE):
        _check_required(request.values(REQUIRE), rules)
    if request.has(PATH) and rules.takes_path:
        _read_path(wanted, request)
    to_uri = cut(request.data, request.to_at[TO_URI], request.to_at[TO_URI + 1])
    to = parse_uri(to_uri)
    _read_user(wanted, to)
    if not names_host(request.request_uri, to.host):
        _check_registrar(request.uri, to.host, rules)
    if request.has(CONTACT):
        _read_contacts(wanted, request)
        if not wanted.path and (
            source.transport or is_behind_nat(request, source, wanted.contacts)
        ):
            wanted.received = source.reach
    return wanted


def _read_user(wanted: Registration, to: Uri) -> None:
    """Who is to be registered; 404 when it is none of our users (§10.3-5)."""
    if not to.is_sip or not to.user:
        raise BadMessage("Not Found", 404)
    home = wanted.rules.domains.home_of(to.host)
    if home is None:
        raise BadMessage("Domain Not Served Here", 404)
    wanted.aor = aor_key(to, home)
    if to.port or home != to.host or holds(to.user, b"%"):
        former = former_aor_key(to)
        wanted.former = b"" if former == wanted.aor else former


def _check_registrar(asked: Uri, domain: bytes, rules: RegistrarRules) -> None:
    """§10.3-1: a REGISTER is for the domain in its Request-URI, which has to be one of ours.

    Many phones name the machine, and some in capitals.
    """
    if not asked.is_sip:
        raise BadMessage("Unsupported URI Scheme", 416)
    if not names_host(b"sip:" + asked.host, domain) and rules.domains.home_of(asked.host) is None:
        raise BadMessage("Not the Registrar of This Domain", 404)


def is_behind_nat(request: Message, source: Address, contacts: list[ContactValue]) -> bool:
    """Whether the phone believes itself elsewhere than its datagrams come from.

    Then its contacts are reached at the source of the REGISTER and not at what they say. A port
    alone tells only of one that asked for symmetric responses (RFC 3581 §3). Behind another
    proxy the source is that proxy's, and nothing follows.
    """
    if not is_sent_by(request, source):
        return True
    if request.wants_rport() and (request.sent_by_port() or SIP_PORT) != source.port:
        return True
    if request.next_of(request.first_of(VIA)) >= 0:
        return False
    for contact in contacts:
        if contact.star:
            continue
        if names_host(contact.uri, source.host) and not holds(contact.uri, b":0"):
            continue
        uri = parse_uri(contact.uri)
        if uri.host != source.host:
            if is_address(uri.host):
                return True
        elif uri.port == 0 and holds(contact.uri, b"]:0" if source.is_v6 else b":0"):
            return True  # it does not know its own
    return False


def _check_required(options: list[bytes], rules: RegistrarRules) -> None:
    unknown = [option for option in options if not (option.lower() == b"path" and rules.takes_path)]
    if unknown:
        lines = b"Unsupported: " + b", ".join(unknown) + b"\r\n"
        raise Refused("Bad Extension", 420, lines)


def _read_path(wanted: Registration, request: Message) -> None:
    """RFC 3327 §5.3; `strict` is what it recommends, `lazy` what most phones need."""
    values = request.values(PATH)
    wanted.path = b", ".join(values)
    supported = [option.lower() for option in request.values(SUPPORTED)]
    wanted.supports_path = b"path" in supported
    if wanted.rules.demands_path and not wanted.supports_path:
        lines = b"Unsupported: path\r\nPath: " + wanted.path + b"\r\n"
        raise Refused("Bad Extension", 420, lines)
    if len(wanted.path) > PATH_BYTES:
        raise BadMessage("Path too long", 400)
    parse_routes(values)


def _read_contacts(wanted: Registration, request: Message) -> None:
    rules = wanted.rules
    contacts = parse_contacts(request.headers(CONTACT))
    expires = request.header(EXPIRES)
    wanted.seconds = rules.default_expires if expires is None else parse_expires(expires)
    wanted.contacts = contacts
    for contact in contacts:
        if rules.push is not None and holds(contact.uri, b";pn-"):
            _read_push(wanted, contact)
        if contact.star:
            # §10.3-6: only to remove everything. It stands alone, or it would not have been read.
            if expires is None or wanted.seconds != 0:
                raise BadMessage("Contact * needs Expires 0 and no other Contact", 400)
            wanted.star = True
        elif rules.is_brief(wanted.wish(contact)):
            lines = b"Min-Expires: " + str(rules.min_expires).encode() + b"\r\n"
            raise Refused("Interval Too Brief", 423, lines)
    allow = request.header(ALLOW)
    if allow is not None:
        if request.next_of(request.first_of(ALLOW)) >= 0:
            allow = b",".join(request.headers(ALLOW))
        wanted.methods = rules.methods_of(allow)
    agent = request.header(USER_AGENT)
    if agent is not None:
        wanted.user_agent = agent if len(agent) <= USER_AGENT_BYTES else agent[:USER_AGENT_BYTES]


def _read_push(wanted: Registration, contact: ContactValue) -> None:
    """RFC 8599: keep what wakes the phone apart from where it is."""
    rules = wanted.rules
    assert rules.push is not None
    push = read_push(contact, wanted.wish(contact), rules.refuse_brief, rules.push)
    contact.uri = push.contact
    if not wanted.pushes:
        wanted.pushes = {}
    wanted.pushes[push.contact] = push.token
    wanted.features = push.features or wanted.features


def check_contact(contact: ContactValue) -> Uri:
    """The URI of a contact that may be stored; BadMessage for one that may not."""
    if len(contact.uri) > CONTACT_BYTES:
        raise BadMessage("Contact too long", 400)
    instance = contact.instance
    if len(instance) > INSTANCE_BYTES or b'"' in instance or b"\\" in instance:
        raise BadMessage("Bad +sip.instance", 400)
    uri = parse_uri(contact.uri)
    if not uri.is_sip:
        raise BadMessage("Contact is not a SIP URI", 400)
    return uri


def reg_id_of(contact: ContactValue) -> int:
    """The reg-id that, with an instance, names a flow (RFC 5626 §4.2); 0 when there is none."""
    return contact.reg_id if contact.instance and 0 < contact.reg_id <= CSEQ else 0
