"""A `PolicyKit` holds no descriptors, so that a suite may have any number of tests that end during a call."""

from __future__ import annotations

import gc
import os

from loadtests.machine.processes import count_open_fds
from sipherd.testing import PolicyKit

SETTINGS = """
[node]
domains = ["example.com"]
[listen]
udp = ["192.0.2.100:5060"]
[routing]
script = "routing.py"
[media]
rtpengine = ["127.0.0.1:2223"]
[tables.calls]
"""
POLICY = """
import sipherd

@sipherd.task(timeout=1)
async def ported(number):
    return number

@sipherd.on_request("INVITE")
async def call(request):
    await request.relay_to("trunk")
"""


def test_kit_with_a_ringing_call_holds_no_descriptor(tmp_path):
    (tmp_path / "routing.py").write_text(POLICY)
    (tmp_path / "sipherd.toml").write_text(SETTINGS)
    trunk = {"trunk": {"members": {"north": {"uri": "sip:192.0.2.50"}}}}

    def ring():
        kit = PolicyKit(settings=tmp_path / "sipherd.toml", users={"alice": "secret"}, gateways=trunk)
        assert kit.request("INVITE", "sip:+4930123@example.com", password="secret")[-1].line.startswith("INVITE")
        return kit

    ring()  # the first one may import modules that open files
    gc.collect()
    before = count_open_fds(os.getpid())
    kits = [ring() for _ in range(3)]
    assert count_open_fds(os.getpid()) <= before, kits
