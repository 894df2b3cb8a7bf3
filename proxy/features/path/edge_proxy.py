"""Path support for an edge proxy in front of another registrar (RFC 3327, RFC 5626 §5.1).

The registrar stores our Path with the contact and routes all requests for the phone along it. Any
of our nodes can thus reach the phone's connection or NAT mapping without a table:

    Path: <sip:192.0.2.100:5060;lr;phone=203.0.113.8:40001~transport+tls~flow+1f~0123456789abcdef>

The flow token is signed together with the phone's Contact, which comes back as the Request-URI.
"""

from __future__ import annotations

from typing import Final

from proxy.core.branch import FLOW_FAILED
from proxy.core.hooks import Feature
from proxy.core.next_hop.flows import is_reachable
from proxy.core.relay import Relay
from proxy.core.signing.flow_token import flow_token, flow_token_address
from proxy.core.targets import update_closed_flow
from proxy.errors import RequestRejected
from proxy.registrar.lookup import Target, target_for
from proxy.registrar.methods import ALL_METHODS
from proxy.sip.address import Address
from proxy.sip.header_ids import CONTACT, SUPPORTED
from proxy.sip.headers import parse_contacts

PHONE_PARAM: Final = b";phone="
# signed instead of a Call-ID, because the token outlives the REGISTER's
PATH_TOKEN_CONTEXT: Final = b"path"


def add_path(relay: Relay) -> None:
    """Add a Path with flow tokens, so that the registrar routes the phone's requests via us.

    Registrars reject Path without `Supported: path`, so that is added if missing. Some phones then
    reject Path in the response (`hides_path`).
    """
    message = relay.message
    signer, reach = relay.worker.signer, relay.source.uri_target
    for contact in parse_contacts(message.headers(CONTACT)):
        if contact.uri:
            token = flow_token(signer, PHONE_PARAM, PATH_TOKEN_CONTEXT, contact.uri, reach)
            relay.path += b"" if token in relay.path else token
    relay.path = relay.path or b";ob"  # an unregistration needs no token
    if b"path" not in [option.lower() for option in message.values(SUPPORTED)]:
        relay.hides_path = True
        relay.header_changes().add(b"Supported", b"path")


class EdgeProxy(Feature):
    """Routes requests that arrive along our Path, and keeps the NAT bindings of its phones open."""

    def find_target(self, relay: Relay) -> Target | None:
        """Return the phone that our Path token names, on its current connection.

        Raises:
            Refused: With 430 Flow Failed, if the phone has no open connection (RFC 5626 §5.3).
        """
        target = target_for(relay.request_uri)
        target.received = flow_token_address(
            relay.worker.signer, relay.tokens, PHONE_PARAM, PATH_TOKEN_CONTEXT, target.uri
        )
        if not target.received:
            return None
        target.methods = ALL_METHODS  # like a local contact, so a large request does not try TCP
        update_closed_flow(relay, target)
        if not is_reachable(relay.worker, target):
            raise RequestRejected("Flow Failed", FLOW_FAILED)
        return target

    def on_fork_succeeded(self, relay: Relay) -> None:
        """Store a binding that the registrar has accepted, so that it gets NAT keepalives."""
        if not relay.path:
            return
        worker = relay.worker
        local: Address = worker.identity.listeners[relay.listener]
        worker.registrar.save(relay.message, relay.source, local.uri_target, worker.wall_ms)
        if relay.source.flow and worker.flows is not None:
            worker.flows.mark_registered(relay.source.flow)
