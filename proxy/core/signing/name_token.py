"""From and To of a call in which a policy has changed them, for all that comes later in it.

Each side goes on with the names that it has seen (RFC 3261 §12.2.1.1), so what one side sends is
put right for the other. Both names travel in our Record-Route, sealed: the callee is not to read
who has called it. So does the caller's Contact, where a gateway has got our name instead.
"""

from __future__ import annotations

from proxy.core.signing.encryption import opened, sealed
from proxy.core.signing.signer import Signer
from proxy.errors import BadMessage
from proxy.sip.headers import parse_contacts

NAMES = b";names="
CALLER_AT = b";caller-at="


def names_token(
    signer: Signer, call_id: bytes, names: list[bytes], parameter: bytes = NAMES
) -> bytes:
    """The parameter that carries these texts, which hold no NUL."""
    return parameter + sealed(signer, call_id, names)


def names_in(
    signer: Signer, call_id: bytes, tokens: bytes, parameter: bytes = NAMES
) -> list[bytes]:
    """The texts in the parameters of our Route; none where there are none, or false ones."""
    token = tokens.partition(parameter)[2].partition(b";")[0]
    return opened(signer, call_id, token)


def contact_by(value: bytes, place: bytes) -> bytes:
    """A Contact with the same user at another place: host, port and parameters."""
    try:
        first = parse_contacts([value])[0]
    except BadMessage:
        return b"<sip:" + place + b">"
    login, at, _ = first.uri.rpartition(b"@")
    named = (login if at else first.uri.partition(b":")[0] or b"sip") + (at or b":") + place
    params = b";" + first.params if first.params else b""
    return b"<" + named + b">" + params + value.partition(first.raw)[2]
