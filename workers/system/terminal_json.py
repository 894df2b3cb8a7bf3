"""JSON that people may read at a terminal: what would steer it, or turn its text, is a code."""

from __future__ import annotations

import json
import re
from typing import Final

DELETE: Final = b"\x7f"
_OTHERS: Final = re.compile("[^\0-\x7e]")  # JSON itself has codes for the rest


def plain_json(written: bytes) -> bytes:
    """The same JSON; who parses it finds no difference."""
    if written.isascii() and DELETE not in written:
        return written
    return _OTHERS.sub(_shown, written.decode()).encode()


def _shown(found: re.Match[str]) -> str:
    return found[0] if found[0].isprintable() else json.dumps(found[0])[1:-1]
