"""A parked call and its retrieval in a simulated office."""

from __future__ import annotations

from proxy.dialog.profiles import GATEWAY_CALLS_PROFILE
from tests.support.b2bua.blind_transfer import CARRIER_SDP, build_sdp
from tests.support.b2bua.transferor_phone import SDP, Phone
from tests.support.calls.policies import parking_slots, with_registrar
from tests.support.features.blf_harness import DeskPhone, Harness

POLICY = with_registrar(parking_slots)
DESK_SDP = build_sdp(5000, host="192.0.2.1")


class ParkRetrieval(Harness):
    """A carrier's caller is parked in a slot, and 101 retrieves the call."""

    def __init__(self, directory, carrier_sdp: str = CARRIER_SDP, desk_sdp: str = DESK_SDP) -> None:
        super().__init__(directory, "101", policy=POLICY)
        self.desk = self.phones["101"] = Phone("101", "192.0.2.1:5060")
        self.carrier = self.phones["carrier"] = DeskPhone("49301234567", "198.51.100.7:5060")
        self.call(self.carrier, carrier_sdp)
        ((key, _),) = self.world.dialog_table.scan(0, 9)[0]
        # the call keeps counting against its gateway
        assert self.world.bridged_calls.load_dialog(key).join_profile(GATEWAY_CALLS_PROFILE, b"carrier", 0)
        self.call(self.desk, desk_sdp)

    def call(self, phone, sdp: str) -> None:
        """Call the parking slot from `phone`."""
        self.send(phone, phone.request("INVITE", "sip:701@example.com", headers=SDP, body=sdp))
        self.send(phone, phone.ack(phone.final_response()))
        self.advance(1)

    def answer(self, phone, sdp: str = "", status: int = 200) -> None:
        """Respond to the last INVITE that `phone` received."""
        self.send(phone, phone.reply(status, "INVITE", headers=SDP if sdp else "", body=sdp))
        self.advance(1)

    def received_methods(self, phone) -> list[str]:
        """Return the methods of the requests that `phone` received, without retransmissions."""
        return list({message.data: message.method for message in phone.received if message.is_request}.values())
