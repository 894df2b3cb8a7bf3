"""Tokens that keep a policy's From and To changes consistent for the whole dialog.

Each party keeps using the From and To values that it saw (RFC 3261 §12.2.1.1), so in-dialog
requests must be translated. The original and the rewritten values both travel in a token in our
Record-Route. The token is encrypted so that the callee cannot read the caller's original identity.

If a gateway was given our host name in place of the caller's Contact, the real Contact travels in
the same way.
"""

from __future__ import annotations

from proxy.core.signing.encryption import decrypt_token, encrypt_token
from proxy.core.signing.signer import BranchAndRouteSigner
from proxy.errors import BadMessage
from proxy.sip.headers import parse_contacts

FROM_TO_TOKEN_PARAM = b";names="
CALLER_CONTACT_TOKEN_PARAM = b";caller-at="


def encrypt_header_values_for_route(
    signer: BranchAndRouteSigner, call_id: bytes, values: list[bytes], param_prefix: bytes = FROM_TO_TOKEN_PARAM
) -> bytes:
    """Return a Record-Route URI parameter that carries `values` in encrypted form.

    `values` are normally the original and rewritten From and To of a call. They must not contain
    NUL bytes. `param_prefix` is the text that precedes the token, including the parameter's name.
    """
    return param_prefix + encrypt_token(signer, call_id, values)


def decrypt_header_values_from_route(
    signer: BranchAndRouteSigner, call_id: bytes, route_params: bytes, param_prefix: bytes = FROM_TO_TOKEN_PARAM
) -> list[bytes]:
    """Decrypt the From and To values that `encrypt_header_values_for_route` put into a parameter of
    this server's Route entry; return [] if the parameter is missing or forged.
    """
    token = route_params.partition(param_prefix)[2].partition(b";")[0]
    return decrypt_token(signer, call_id, token)


def replace_host_in_contact(contact_value: bytes, address: bytes) -> bytes:
    """Return a Contact value that keeps its user part but points to another address.

    `address` holds the new host, port and URI parameters.
    """
    try:
        first_contact = parse_contacts([contact_value])[0]
    except BadMessage:
        return b"<sip:" + address + b">"
    credentials, at_sign, _ = first_contact.uri.rpartition(b"@")
    prefix = (credentials if at_sign else first_contact.uri.partition(b":")[0] or b"sip") + (at_sign or b":") + address
    params = b";" + first_contact.params if first_contact.params else b""
    return b"<" + prefix + b">" + params + contact_value.partition(first_contact.raw)[2]
