"""A policy that knows nothing of trunks, with a carrier and a customer's PBX that talk to a real server."""

from __future__ import annotations

from loadtests.machine.ports import find_free_port
from tests.support.features.toll_fraud_agents import LANDLINE, Agent
from tests.support.servers.udp_network import UdpNetwork

MAIN, BLOCK, DESK = "+49305552000", "+49305552*", "+49305552123"
ACME, CARRIER, PBX = f"{MAIN}@example.com", "127.0.4.50", "127.0.4.21"
POLICY = """
import sipherd

@sipherd.on_request("INVITE")
async def call(request):
    if request.gateway:
        request.create_dialog()
        await request.relay(await request.lookup_number())
    elif await request.authorize():
        request.create_dialog()
        request.screen_caller_id()
        await request.relay_to("carriers")
"""


class TrunkNetwork(UdpNetwork):
    """The carrier and the PBX. `settings` is what a server needs for them."""

    def __init__(self, server: tuple[str, int]) -> None:
        super().__init__(server)
        port = find_free_port()
        self.carrier, self.pbx = Agent(self, CARRIER, port=port), Agent(self, PBX, port=port)
        self.contact = f"sip:{self.pbx.hostport}"
        self.settings = (
            '[auth]\nenabled = true\ncache = 1000\n[dialog]\nenabled = true\ncdr_file = "cdr.jsonl"\ndelete_delay = 0\n'
            "[gateways.carriers.members]\n"
            f'north = {{ uri = "sip:{self.carrier.hostport}", strip = 3, prefix = "770" }}\n'
        )

    def dial_out(self):
        """Call the carrier from the PBX."""
        return self.pbx.dial(LANDLINE, caller=f"sip:{DESK}@{PBX}")

    def try_calls(self) -> tuple[int, int]:
        """Return the statuses of an outgoing call and of an incoming one, both of which are then ended."""
        calls = [self.dial_out(), self.carrier.dial(DESK)]
        statuses = calls[0].status, calls[1].status
        for call in calls:
            assert call.status != 200 or call.send("BYE") == 200
        return statuses
