"""The parameter with which an edge proxy names its own binding in the Contact that it registers at a PBX.

    sip:101-0x55d0@10.0.0.7:5060;edge=Qk3x…

A PBX may omit the Path and replace the host of a Contact, and the user part need not be that of the AoR. URI
parameters come back in the Request-URI, and from Asterisk also in To.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from proxy.core.signing.encryption import decrypt_token, encrypt_identifier
from proxy.core.signing.signer import BranchAndRouteSigner

BINDING_TOKEN_PARAM: Final = b";edge="
_TOKEN_PATTERN: Final = re.compile(BINDING_TOKEN_PARAM + rb"([\w-]+)")
_ENCRYPTION_CONTEXT: Final = b"a binding"  # differs from any Call-ID


class BindingToken(NamedTuple):
    """The key of a location record, and a hash that tells its bindings apart."""

    aor: bytes
    device: bytes


def add_binding_token(
    signer: BranchAndRouteSigner, uri: bytes, token: BindingToken, has_released_cipher: bool
) -> bytes:
    """Return a URI with the encrypted token as its last parameter."""
    uri, question_mark, headers = uri.partition(b"?")
    encrypted = encrypt_identifier(signer, _ENCRYPTION_CONTEXT, [*token], has_released_cipher)
    return uri + BINDING_TOKEN_PARAM + encrypted + question_mark + headers


def read_binding_token(signer: BranchAndRouteSigner, uri: bytes) -> BindingToken | None:
    """Return the token in a URI; None unless it has one that this cluster has issued."""
    match = _TOKEN_PATTERN.search(uri)
    fields = decrypt_token(signer, _ENCRYPTION_CONTEXT, match[1]) if match else []
    return BindingToken(*fields) if len(fields) == len(BindingToken._fields) else None


def remove_binding_token(uri: bytes) -> bytes:
    """Return a URI without its token."""
    return _TOKEN_PATTERN.sub(b"", uri)
