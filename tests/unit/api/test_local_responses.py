"""The headers that the server copies into a response from `reply()`."""

from __future__ import annotations

import pytest

from sipherd.testing.policy_kit import PolicyKit
from tests.support.policy_text import EVERY_REQUEST

EDGE = "<sip:192.0.2.7;lr>"


@pytest.mark.parametrize(
    ("method", "arguments", "copies"),
    [
        ("SUBSCRIBE", "200", 1),
        ("INVITE", "180", 1),
        ("INVITE", "486", 0),
        ("REGISTER", "200", 0),
    ],
)
def test_response_that_creates_a_dialog_has_the_record_route(tmp_path, method, arguments, copies):
    policy = f"{EVERY_REQUEST}    request.reply({arguments})\n"
    (tmp_path / "routing.py").write_text(policy)
    kit = PolicyKit(tmp_path / "routing.py")
    response, *_ = kit.request(method, "sip:bob@example.com", headers={"Record-Route": EDGE})
    assert response.message.status == int(arguments[:3])
    assert response.message.named(b"Record-Route") == [EDGE.encode()] * copies
