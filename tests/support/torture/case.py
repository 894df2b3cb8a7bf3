"""A torture test case: a message, the RFC section that it mirrors, and its expected result."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from proxy.sip.message import Message


@dataclass(frozen=True)
class Case:
    """A torture message. `parse_status` is 0 if it must parse, otherwise the rejection status.

    `response_status` is the status that the whole server should send for a parsed message: 0 to
    process it, -1 to drop it. `check` tests the parsed message further.
    """

    name: str
    section: str
    parse_status: int
    data: bytes
    response_status: int = 0
    check: Callable[[Message], bool] | None = None
