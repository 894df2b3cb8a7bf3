"""A desk phone that accepts NOTIFYs for the refer event."""

from __future__ import annotations

from proxy.sip.header_ids import EVENT
from proxy.sip.message import Message
from tests.support.features.blf_harness import DeskPhone

SDP = "Content-Type: application/sdp"


class Phone(DeskPhone):
    """A desk phone that also accepts NOTIFYs for the refer event."""

    def notify(self, message: Message) -> None:
        if not (message.header(EVENT) or b"").startswith(b"refer"):
            super().notify(message)
