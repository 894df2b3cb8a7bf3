"""Helpers for server-generated in-dialog messages: media relay input and ACKs for 2xx."""

from __future__ import annotations

from typing import Final

from proxy.core.client_request import ClientRequest
from proxy.dialog.decoded import DialogRecord, Leg
from proxy.dialog.local_requests import Content, Way, request_within, way_to
from proxy.sip.address import Address
from proxy.sip.message import Message, parse

PAUSE_S: Final = 2.1  # delay before retrying a re-INVITE after glare (§14.1)
NO_VIA: Final = b"Via: SIP/2.0/UDP 127.0.0.1;branch=z9hG4bK-engine\r\n"


def within(
    record: DialogRecord, leg: Leg, to_caller: bool, method: str, number: int, body: bytes
) -> Message:
    """Build an in-dialog request that is only passed to the media relay, never sent."""
    side = record.caller if to_caller else leg
    content = Content(b"", body)
    return parse(
        request_within(record, leg, to_caller, method, number, way_to(side), NO_VIA, content)
    )


class Acknowledgement(ClientRequest):
    """The ACK for a 2xx, which is resent for each retransmission of the 2xx."""

    way: Way

    def send(self) -> None:
        """Send or resend the ACK."""
        self.send_to(self.way.next_hop, self.way.socket)

    def _send(self, address: Address) -> None:
        identity = self.worker.identity
        listener = identity.listener_by(address, self.preferred, 0)
        if listener >= 0 and (self.may_reach is None or self.may_reach(address)):
            here = identity.named(listener, self.our_name)
            datagram = self.build("ACK", self._via(listener, b"ACK"), here)
            self.worker.layer.send(datagram, address, listener)
