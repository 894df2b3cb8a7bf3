"""Recording of the hosts that a REGISTER came from, for toll fraud checks.

A Contact or Path can point to a host other than the REGISTER's sender, such as a gateway. The proxy
uses the recorded hosts to decide whether to allow that (proxy/features/toll_fraud). Most bindings
are reached at the source address of their REGISTER, and nothing is recorded for them.
"""

from __future__ import annotations

from proxy.constants import SIP_PORT
from proxy.errors import BadMessage
from proxy.sip.address import Address
from proxy.sip.header_ids import VIA
from proxy.sip.headers import parse_routes, parse_via
from proxy.sip.message import Message
from proxy.sip.uri import parse_uri

_MAX_HOSTS_BELOW_TOP_VIA = 3
_MAX_HOST_BYTES = 45  # length of the longest IPv6 address


def source_and_via_hosts(request: Message, source: Address) -> bytes:
    """Return the hosts that a REGISTER has passed through, separated by spaces: its source address,
    then the hosts in the Via headers below the top one.
    """
    if request.via_count == 1:
        return source.host
    hosts = [source.host]
    for value in request.values(VIA)[1 : 1 + _MAX_HOSTS_BELOW_TOP_VIA]:
        try:
            via = parse_via(value)
        except BadMessage:
            break
        hosts.append((via.received or via.host)[:_MAX_HOST_BYTES])
    return b" ".join(hosts)


def is_next_hop_the_register_sender(contact: bytes, received: bytes, path: bytes, source: Address) -> bool:
    """Return True if requests for a binding go to the host that registered it."""
    if path:
        return False
    if received and (source.flow or contact[:5].lower() != b"sips:"):
        return True
    uri = parse_uri(contact)
    return (uri.maddr or uri.host) == source.host


def leads_to_other_port(contact: bytes, path: bytes, source: Address) -> bool:
    """Return True if requests for a binding go over UDP to the host that registered it, but to another port.

    Behind a NAT that customers share, that port may be another customer's.
    """
    uri = parse_uri(parse_routes([path])[0].uri if path else contact)
    if (uri.port or SIP_PORT) == source.port and not source.transport:
        return False
    return (uri.maddr or uri.host) == source.host and uri.transport in (b"", b"udp")
