"""The signature of the Route with which a node sends a request to a phone's home node."""

from __future__ import annotations

from proxy.core.signing.signer import BranchAndRouteSigner
from proxy.sip.header_ids import ROUTE
from proxy.sip.message import Message, parse


def sign_home_route(signer: BranchAndRouteSigner, call_id: bytes, from_tag: bytes, home_address: bytes) -> bytes:
    """Return the signature for one call and one home node.

    It has no timestamp. A retransmission therefore gets the same Route, and so the same Via branch (rule R4 in
    ARCHITECTURE.md).
    """
    return signer.sign_record_route(call_id, from_tag, b"home:" + home_address)


def sign_home_route_again(signer: BranchAndRouteSigner, received: Message, datagram: bytes) -> bytes:
    """Return an outgoing request signed for its own Call-ID and tag, which topology hiding may have masked."""
    outgoing = parse(datagram)
    home_address = (outgoing.header(ROUTE) or b"").removeprefix(b"<sip:").partition(b";")[0]
    old, new = (sign_home_route(signer, each.call_id, each.from_tag, home_address) for each in (received, outgoing))
    return datagram.replace(old, new, 1)
