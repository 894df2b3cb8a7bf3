"""Priorities for lines that go to systemd's journal, which reads them from a prefix (sd-daemon(3))."""

from __future__ import annotations

import os
import re
from typing import Final

_PREFIX_BY_LEVEL: Final = {b"error": b"<3>", b"warning": b"<4>", b"notice": b"<5>", b"info": b"<6>", b"debug": b"<7>"}
# The level is the second field of the text format and of the JSON format.
_LEVEL_PATTERN: Final = re.compile(
    rb'(?m)^(?=(?:[\d:.TZ-]+ |\{"time":"[^"]*","level":")(%b)\b)' % b"|".join(_PREFIX_BY_LEVEL)
)
ERROR_PREFIX: Final = _PREFIX_BY_LEVEL[b"error"].decode()


def is_journal(fd: int) -> bool:
    """Return True if a descriptor is the stream to the journal that systemd has given this service."""
    try:
        status = os.fstat(fd)
    except OSError:
        return False
    return os.environ.get("JOURNAL_STREAM") == f"{status.st_dev}:{status.st_ino}"


def add_priorities(lines: bytes) -> bytes:
    """Return log lines with the priority of each one's level in front."""
    return _LEVEL_PATTERN.sub(lambda match: _PREFIX_BY_LEVEL[match[1]], lines)
