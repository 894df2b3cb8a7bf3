"""All torture messages of RFC 4475 and RFC 5118."""

from __future__ import annotations

from tests.support.torture import rfc4475, rfc4475_invalid, rfc4475_semantics, rfc5118

RFC_4475 = rfc4475.VALID + rfc4475_invalid.INVALID + rfc4475_semantics.SEMANTICS
CASES = [*RFC_4475, *rfc5118.CASES]
