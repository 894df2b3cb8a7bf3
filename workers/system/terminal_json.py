"""Terminal-safe JSON: escapes control characters and bidirectional overrides."""

from __future__ import annotations

import json
import re
from typing import Final

DELETE: Final = b"\x7f"
# JSON encoders already escape the ASCII control characters
_NON_ASCII: Final = re.compile("[^\0-\x7e]")


def terminal_safe_json(written: bytes) -> bytes:
    """Return equivalent JSON in which all unprintable characters are escaped."""
    if written.isascii() and DELETE not in written:
        return written
    return _NON_ASCII.sub(_escape_unprintable, written.decode()).encode()


def _escape_unprintable(found: re.Match[str]) -> str:
    return found[0] if found[0].isprintable() else json.dumps(found[0])[1:-1]
