"""NAT traversal for dialogs: find a party's real address when its Contact is private.

A phone that is unaware of its NAT puts its private address in Contact. In-dialog requests routed
per RFC 3261 §12.2.1.1 would be lost, so they are sent to the source address of its messages
instead.
"""

from __future__ import annotations

from proxy.constants import SIP_PORT
from proxy.errors import BadMessage
from proxy.sip.address import Address
from proxy.sip.header_ids import CONTACT, RECORD_ROUTE
from proxy.sip.headers import contact_uri
from proxy.sip.message import Message
from proxy.sip.uri import parse_uri, uri_has_host

# RFC 4193, RFC 4291 §2.5.6: unique local and link-local addresses.
_PRIVATE_IPV6_PREFIXES = (b"fc", b"fd", b"fe8", b"fe9", b"fea", b"feb")


def nat_address_for_contact(contact: bytes, known_private_uri: bytes, source: Address) -> bytes:
    """Return the address to use instead of `contact`, or empty bytes if `contact` is usable.

    The source address `source` is used in three cases:

    - The message came over a connection that the party opened.
    - `contact` names the same address as `known_private_uri`, a URI already known to be wrong.
    - `contact` has a private address and `source` does not.

    Without a connection, a sips: Contact is always used as it is, over TLS.
    """
    if source.flow or not contact or not known_private_uri:
        return _choose_nat_address(contact, b"", 0, source)
    try:
        private_uri = parse_uri(known_private_uri)
    except BadMessage:
        return b""
    return _choose_nat_address(contact, private_uri.host, private_uri.port or SIP_PORT, source)


def _choose_nat_address(contact: bytes, private_host: bytes, private_port: int, source: Address) -> bytes:
    """Return the source address if a party is behind NAT, or b"" if its `contact` is reachable.

    `private_host` and `private_port` are an address at which the party is already known to be
    unreachable. `private_host` is empty if no such address is known.
    """
    if source.flow:
        return source.hostport_with_uri_params
    if not contact:
        return b""
    try:
        uri = parse_uri(contact)
    except BadMessage:
        return b""
    port, is_source_host = uri.port or SIP_PORT, uri.host == source.host
    if uri.scheme == b"sips" or (is_source_host and port == source.port):
        return b""
    if private_host and uri.host == private_host and (not is_source_host or port == private_port):
        return source.hostport_with_uri_params
    is_behind_nat = is_private_address(uri.host) and not is_private_address(source.host)
    return source.hostport_with_uri_params if is_behind_nat else b""


def caller_nat_address(request: Message, source: Address) -> bytes:
    """Return the address at which a caller behind NAT is reached instead of its Contact.

    The result is empty if the Contact is usable or the request came through another proxy.
    """
    value = request.header(CONTACT)
    if value is None or request.via_count > 1 or request.has(RECORD_ROUTE):
        return b""
    port = request.sent_by_port() or SIP_PORT
    if not source.flow and port == source.port and uri_has_host(value, source.host):
        return b""
    return sender_nat_address(contact_uri(value), request, source)


def sender_nat_address(contact: bytes, request: Message, source: Address) -> bytes:
    """Return the source address of a request whose Via shows that its sender is behind NAT.

    Return empty bytes if `contact` is usable or the request came through another proxy.
    """
    if request.via_count > 1:
        return b""
    port = request.sent_by_port() or SIP_PORT
    host = request.sent_by_host()
    is_via_wrong = host != source.host or (request.wants_rport() and port != source.port)
    address = _choose_nat_address(contact, host if is_via_wrong else b"", port, source)
    return address if address or not _names_called_domain(contact, request, source) else source.hostport_with_uri_params


def _names_called_domain(contact: bytes, request: Message, source: Address) -> bool:
    """Return True if an initial request's Contact has the address of its Request-URI, and so leads back here."""
    host = b"" if request.to_tag else request.uri.host
    if not host or host == source.host or not contact.startswith(b"sip:") or not uri_has_host(contact, host):
        return False
    try:
        uri = parse_uri(contact)
    except BadMessage:
        return False
    return uri.host == host and (uri.port or SIP_PORT) == (request.uri.port or SIP_PORT)


def is_private_address(host: bytes) -> bool:
    """Return True if `host` is an IP address that is not routable outside its own network.

    This covers RFC 1918, RFC 6598 (carrier-grade NAT), link-local and loopback addresses.
    """
    if b":" in host:
        host = host.strip(b"[]")
        return host == b"::1" or host.startswith(_PRIVATE_IPV6_PREFIXES)
    if host.count(b".") != 3 or not host[-1:].isdigit():
        return False  # a host name
    first_octet, _, rest = host.partition(b".")
    if first_octet == b"10" or first_octet == b"127":
        return True
    second_octet = rest.partition(b".")[0]
    if first_octet == b"192":
        return second_octet == b"168"
    if first_octet == b"169":
        return second_octet == b"254"
    if first_octet == b"172":
        return second_octet.isdigit() and 16 <= int(second_octet) < 32
    return first_octet == b"100" and second_octet.isdigit() and 64 <= int(second_octet) < 128


def host_of(address: bytes) -> bytes:
    """Return the IP address in `host:port;parameters`, without the brackets of IPv6."""
    p = address
    end = 0
    for i in range(len(address)):
        if p[i] == ord(";"):
            break
        if p[i] == ord(":"):
            end = i
    if end <= 0:
        return b""
    return p[1 : end - 1] if p[0] == ord("[") and end > 1 else p[:end]


def without_flow(address: bytes) -> bytes:
    """Return a stored address without its connection number, which changes when the peer reconnects."""
    return address.partition(b";flow=")[0]
