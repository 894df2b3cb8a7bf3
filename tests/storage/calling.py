"""Scripted calls through a real node, which either party can end."""

from __future__ import annotations

from loadtests.phones.phone import Phone, establish_call, hang_up
from loadtests.phones.wire import build_request

POLICY = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request: sipherd.Request) -> None:
    if request.in_dialog:
        request.relay()
    elif request.method == "REGISTER":
        request.save()
    else:
        request.record_route()
        if request.create_dialog("P") is not None:
            request.dialog.set_variable("account", "17#4|x")
            request.join_profile("caller", "alice")
            request.join_profile("all")
        request.relay()
"""
SETTINGS = """[dialog]
enabled = true
profiles = ["caller"]
profiles_no_value = ["all"]
delete_delay = 0
options_ping_interval = 3600
db_mode = "{mode}"
{more}
[routing]
script = "policy.py"
"""


class Call:
    """A call between two phones, established by the constructor."""

    def __init__(self, caller: Phone, callee: Phone, number: int) -> None:
        self.sides = caller, callee
        self.call_id, caller.cseq = f"call-{number}-{caller.address}", 5
        names = (f"<sip:alice@example.com>;tag=c{number}", "<sip:bob@example.com>")
        uri, contact = f"sip:bob@{callee.address}", f"Contact: {caller.contact}\r\n"
        invite = build_request(caller, "INVITE", uri, self.call_id, caller.cseq, *names, contact)
        self.messages = establish_call(*self.sides, invite)

    def hang_up(self, side: Phone) -> None:
        hang_up(side, *self.sides, self.messages)
