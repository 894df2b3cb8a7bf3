"""In front of another registrar: our Path says where a phone is reached (RFC 3327, RFC 5626 §5.1).

The registrar keeps it with the contact, and sends all requests for the phone along it. So any node
of ours brings them to the phone's own connection, or through its NAT, without a table:

    Path: <sip:192.0.2.100:5060;lr;phone=203.0.113.8:40001~transport+tls~flow+1f~0123456789abcdef>

The place is signed for the phone's Contact, which comes back as Request-URI.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from proxy.core.relay import Relay
from proxy.core.signing.flow_token import flow_token, reach_in
from proxy.sip.address import Address
from proxy.sip.header_ids import CONTACT, SUPPORTED
from proxy.sip.headers import parse_contacts

if TYPE_CHECKING:
    from proxy.core.request import ServerRequest

PHONE: Final = b";phone="
SIGNED_FOR: Final = b"path"  # in the place of a Call-ID: it outlives the registration's


def add_path(relay: Relay) -> None:
    """Have the registrar send this phone's requests by way of us.

    Registrars refuse a Path if the phone does not say that it knows the extension, and some phones
    refuse one in the answer (`hides_path`).
    """
    message = relay.message
    signer, reach = relay.worker.signer, relay.source.reach
    for contact in parse_contacts(message.headers(CONTACT)):
        if contact.uri:
            token = flow_token(signer, PHONE, SIGNED_FOR, contact.uri, reach)
            relay.path += b"" if token in relay.path else token
    relay.path = relay.path or b";ob"  # who unregisters is called no more
    if b"path" not in [option.lower() for option in message.values(SUPPORTED)]:
        relay.hides_path = True
        relay.amended().add(b"Supported", b"path")


def reach_behind(relay: Relay) -> bytes:
    """Where the phone is reached whose Path has led here; nothing: no Path of ours did."""
    signer = relay.worker.signer
    found: bytes = reach_in(signer, relay.tokens, PHONE, SIGNED_FOR, relay.request_uri)
    return found


def remember(request: ServerRequest) -> None:
    """Keep a phone that the registrar has taken, so that its way through a NAT stays open."""
    worker = request.worker
    local: Address = worker.identity.listeners[request.listener]
    worker.registrar.save(request.message, request.source, local.reach, worker.wall_ms)
    if request.source.flow and worker.flows is not None:
        worker.flows.bind(request.source.flow)
