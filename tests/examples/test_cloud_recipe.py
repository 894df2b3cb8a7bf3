"""The recipe of docs/nat.md for a cloud machine with a private PBX."""

from __future__ import annotations

import re

import pytest

from sipherd.testing import PolicyKit
from tests.support.calls.transcript import EXAMPLES
from workers.settings.exposure import private_address_warnings
from workers.settings.file import load_config

PAGE = (EXAMPLES.parents[1] / "docs/nat.md").read_text()
RECIPE = re.findall(r"(?s)### Cloud machine.*?```toml\n(.*?)```", PAGE)[0]
POLICY = """import sipherd
@sipherd.on_request("INVITE")
async def call(request):
    await request.relay_to("carrier" if request.gateway.name == "pbx" else "pbx")
"""
# Each peer's address, our listener for it, and the only address of ours that it can reach
CARRIER, PBX = ("192.0.2.50:5060", 0, "203.0.113.5"), ("10.0.0.20:5060", 1, "10.0.0.5:5080")


@pytest.mark.parametrize(("caller", "callee"), [(CARRIER, PBX), (PBX, CARRIER)])
def test_each_peer_gets_the_address_that_it_can_reach(tmp_path, caller, callee):
    (tmp_path / "sipherd.toml").write_text(RECIPE)
    (tmp_path / "routing.py").write_text(POLICY)
    assert not [*private_address_warnings(load_config(tmp_path / "sipherd.toml"))]
    kit = PolicyKit(tmp_path / "routing.py", settings=tmp_path / "sipherd.toml")
    source, listener, ours = caller
    invite = kit.request("INVITE", f"sip:+4930111@{ours}", source=source, listener=listener)[-1]
    routes = re.findall(r"<sip:([^;>]*)", b",".join(invite.message.named(b"Record-Route")).decode())
    assert [route.removesuffix(":5060") for route in routes] == [callee[2], ours]
    answer = kit.answer(invite, 200)[-1]
    for sent in (invite, *(kit.follow_up(answer, method, listener=listener)[-1] for method in ("ACK", "BYE"))):
        assert (sent.destination, sent.listener, sent.message.sent_by().decode().removesuffix(":5060")) == callee
