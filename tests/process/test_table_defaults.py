"""With only their names, a policy's tables lose nothing, and pipes per user deny no first call."""

from __future__ import annotations

import os
import signal

import pytest

from loadtests.phones.phone import Phone
from tests.support.servers.process_harness import SETTINGS, ServerFactory, wait_for

pytestmark = pytest.mark.compiled

TABLE_SETTINGS = SETTINGS.replace("capacity = 1000", "capacity = 6_000") + "[tables.notes]\n"
POLICY = """
import sipherd

@sipherd.on_request("INVITE")
async def call(request):
    name = request.uri.user
    if name.startswith("fill"):
        for number in range(1_000):
            request.table("notes").set(f"{name} {number}", 1)
    elif name == "pipes":
        if not all(request.rate_limit(f"caller:{number}", 5, "SBT") for number in range(3_000)):
            return request.reply(429)
    else:
        request.table("notes").increment(name)
    request.reply(486)
"""


def test_defaults_hold_every_user(make_server: ServerFactory) -> None:
    server = make_server(TABLE_SETTINGS, "sip", POLICY).start()
    with Phone("alice", ("127.0.0.1", server.port)) as phone:

        def call(name: str) -> int:
            phone.send(phone.build_invite(name))
            return phone.receive_final_response("INVITE").status

        assert call("pipes") == 486
        assert {call(f"fill{number}") for number in range(12)} == {486}
        assert (call("bob"), call("112")) == (500, 486)
    assert server.ctl("table_list")["Tables"] == [{"name": "notes", "records": 12_000, "capacity": 12_000}]
    assert server.ctl("table_get", "notes", "fill0 0") == {"value": 1}, "it never expires"
    os.kill(server.pid, signal.SIGHUP)  # checks for warnings at once
    wait_for(lambda: "[tables.notes] is at least 90 % full" in server.log)
