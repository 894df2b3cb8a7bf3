"""A policy from a released converter sends its headers in the order that it always had."""

from __future__ import annotations

import pytest

from workers.testing.policy_kit import PolicyKit

POLICY = """
import sipherd

@sipherd.on_request("MESSAGE")
async def handle(request):
    request.headers.add("X-A", "1")
    request.headers.add("X-A", "2")
    headers, name, value = request.headers, "X-A", "3"
    headers.add(name, value)
    request.reply(404, "".join(headers.get_all(name)))
"""


@pytest.mark.parametrize(("title", "order"), [("Generated from a.cfg by `sipherd convert`.", "123"), ("Ours.", "321")])
def test_order_of_added_headers(tmp_path, title, order):
    (tmp_path / "routing.py").write_text(repr(title) + POLICY)
    assert PolicyKit(tmp_path / "routing.py").request("MESSAGE", "sip:bob@example.com")[-1].line.split()[1] == order
