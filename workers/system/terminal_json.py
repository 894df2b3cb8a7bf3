"""Terminal-safe JSON: escapes control characters and bidirectional overrides."""

from __future__ import annotations

import json
import re
from typing import Final

ASCII_DEL: Final = b"\x7f"
# JSON encoders already escape the ASCII control characters
_NON_ASCII: Final = re.compile("[^\0-\x7e]")


def terminal_safe_json(json_bytes: bytes) -> bytes:
    """Return equivalent JSON in which all unprintable characters are escaped."""
    if json_bytes.isascii() and ASCII_DEL not in json_bytes:
        return json_bytes
    return _NON_ASCII.sub(_escape_unprintable, json_bytes.decode()).encode()


def _escape_unprintable(match: re.Match[str]) -> str:
    return match[0] if match[0].isprintable() else json.dumps(match[0])[1:-1]
