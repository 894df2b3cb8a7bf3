"""Tests for `request.save(respond=False)`."""

import pytest

from sipherd.testing import PolicyKit

POLICY = """
import sipherd

@sipherd.on_request("REGISTER")
async def register(request):
    if request.headers.get("X-Deny"):
        request.reply(403)
    if request.save(respond=False):
        request.relay(next_hop="sip:192.0.2.50")
    else:
        request.reply(488)

@sipherd.on_request("INVITE")
async def call(request):
    request.relay(request.lookup())
"""


@pytest.mark.parametrize(
    ("headers", "sent", "call"),
    [
        ({}, "REGISTER sip:example.com", "INVITE sip:alice@192.0.2.1"),
        ({"Expires": "1"}, "488", "480"),
        ({"X-Deny": "1"}, "403", "480"),
    ],
)
def test_handler_decides_on_the_response(tmp_path, headers, sent, call):
    (tmp_path / "routing.py").write_text(POLICY)
    kit = PolicyKit(tmp_path / "routing.py")
    headers = {"Contact": "<sip:alice@192.0.2.1>", **headers}
    (only,) = kit.request("REGISTER", "sip:example.com", to="sip:alice@example.com", headers=headers)
    assert only.line.startswith(sent)
    assert kit.request("INVITE", "sip:alice@example.com")[-1].line.startswith(call)
