"""Rate limit pipes and the flood guard in a real server, over UDP."""

from __future__ import annotations

import os
import signal

import pytest

from tests.process.sip_phone import OptionsPhone
from tests.support.servers.process_harness import SETTINGS, WAIT_TIMEOUT_S, wait_for

pytestmark = pytest.mark.compiled

FLOOD = """
[flood]
enabled = true
sampling_time_unit = 2
reqs_density_per_unit = 100
remove_latency = 2
trusted = ["127.0.0.3/32"]
[log]"""
POLICY = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request):
    request.reply(200 if request.rate_limit("trunk") else 503)
"""
PIPES = """
[ratelimit]
window_size = 3600
slot_period = 60000
pipes = [{ name = "trunk", limit = 30, algorithm = "SBT" }]
"""


def is_served(phone: OptionsPhone, call_id: str, within_s: float = WAIT_TIMEOUT_S) -> bool:
    phone.send_options("nobody", call_id)
    return phone.is_answered(call_id, within_s)


def test_flooding_source_is_banned_and_others_are_served(make_server):
    server = make_server(SETTINGS.replace("[log]", FLOOD), "sip").start()
    with (
        OptionsPhone(server, "127.0.0.2") as flooder,
        OptionsPhone(server, "127.0.0.3") as trunk,
        OptionsPhone(server) as phone,
    ):
        for number in range(400):
            flooder.send_options("nobody", f"f{number}")
            trunk.send_options("nobody", f"t{number}")
            if number % 50 == 49:  # no faster than the server reads
                assert is_served(trunk, f"after{number}")
        wait_for(lambda: server.ctl("pike_list") == {"IPs": ["127.0.0.2"]})
        assert is_served(phone, "p1")
        assert is_served(trunk, "t-last")
        stopped = server.ctl("get_statistics", "flood_stopped")["sipherd:flood_stopped"]
        assert 0 < stopped <= 300  # the exact number depends on where a sampling unit began
        assert server.ctl("get_statistics", "flood_bans") == {"sipherd:flood_bans": 1}
        assert wait_for(lambda: server.log.count("source banned")) == 1
        assert "source=127.0.0.2 rate=" in server.log
        # the ban ends by itself, and also on an operator's command
        wait_for(lambda: server.ctl("pike_list") == {"IPs": []})
        assert is_served(flooder, "free")
        for number in range(300):  # exceeds the limit even if spread over two sampling units
            flooder.send_options("nobody", f"g{number}")
            if number % 50 == 49:
                assert is_served(trunk, f"between{number}")
        wait_for(lambda: server.ctl("pike_list") == {"IPs": ["127.0.0.2"]})
        assert server.ctl("pike_rm", "127.0.0.2") == "OK"
        assert is_served(flooder, "lifted")
    assert server.stop() == 0


def test_pipe_is_shared_by_workers_and_survives_crash(make_server):
    server = make_server(SETTINGS + PIPES, "sip", POLICY).start()
    pipe = {"id": "trunk", "algorithm": "SBT", "limit": 30, "counter": 0}
    assert server.ctl("rl_list", "trunk") == {"Pipe": pipe, "drop_rate": 0}
    with OptionsPhone(server) as phone:
        assert all(is_served(phone, f"a{number}") for number in range(20))
        before = server.workers()
        os.kill(before[0], signal.SIGKILL)
        wait_for(lambda: set(server.workers()) != set(before))
        assert all(is_served(phone, f"b{number}") for number in range(40))
    assert server.ctl("rl_dump_pipe", "trunk")["Counter"] == 30
    assert server.ctl("get_statistics", "pipe_refusals") == {"sipherd:pipe_refusals": 30}
    assert server.ctl("rl_reset_pipe", "trunk") == "OK"
    assert server.ctl("rl_dump_pipe", "trunk")["Total"] == 0
