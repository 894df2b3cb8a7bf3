"""What an upstream registrar has granted to a binding, stored in that binding so that it is replicated with it."""

from __future__ import annotations

from typing import NamedTuple

from proxy.registrar.binding import Binding
from proxy.registrar.layout import UPSTREAM_GRANT_FIELD


class Grant(NamedTuple):
    """A registration that the registrar has accepted for longer than the phone knows. Times are Unix times."""

    granted_at: int
    expires_at: int
    cseq: int  # of the accepted REGISTER, which the binding keeps during local refreshes
    fingerprint: bytes  # of everything in that REGISTER that a refresh must repeat
    response_rest: bytes  # the Contact parameters and the header lines that a local 200 repeats


def read_grant(binding: Binding) -> Grant | None:
    """Return a binding's grant, or None.

    A node or a policy without grants keeps the field when it forwards a refresh, and that shortens the registration.
    Such a refresh changes the binding's CSeq or Call-ID, and so voids the grant.
    """
    try:
        granted_at, expires_at, cseq, fingerprint, rest = binding.optional_fields[UPSTREAM_GRANT_FIELD].split(b" ", 4)
        grant = Grant(int(granted_at), int(expires_at), int(cseq), fingerprint, rest)
    except (KeyError, ValueError):  # an operator may have edited its row
        return None
    return grant if grant.cseq == binding.cseq else None


def write_grant(binding: Binding, grant: Grant | None) -> None:
    """Store a grant in a binding, or remove it."""
    if grant is None:
        binding.optional_fields.pop(UPSTREAM_GRANT_FIELD, None)
    else:
        binding.optional_fields[UPSTREAM_GRANT_FIELD] = b"%d %d %d %b %b" % grant
