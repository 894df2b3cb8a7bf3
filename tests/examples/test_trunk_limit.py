"""Only a call to an emergency number may exceed a trunk's limit in the trunking example."""

import pytest

from tests.support.calls.transcript import EXAMPLES
from workers.testing.policy_kit import PolicyKit

PREMIUM, TRUNK = "sip:+499001234567@example.com", "198.51.100.7"


@pytest.mark.parametrize(
    ("uri", "options", "is_exempt"),
    [
        (PREMIUM, {}, False),
        (PREMIUM, {"to": "sip:112@example.com"}, False),
        (PREMIUM, {"headers": {"Resource-Priority": "esnet.1"}}, False),
        ("sip:112@example.com", {}, True),
        ("sip:+911@example.com", {}, True),
        ("urn:service:sos", {}, True),
    ],
)
def test_second_call_of_a_trunk_with_one_channel(uri, options, is_exempt):
    kit = PolicyKit(EXAMPLES / "trunking.py", profiles=["trunk"])
    kit.add_address(1, TRUNK, info="1 +4930555")
    first, second = (kit.request("INVITE", uri, source=f"{TRUNK}:5060", **options)[-1] for _ in range(2))
    assert first.line.startswith("INVITE")
    assert second.line.startswith("INVITE" if is_exempt else "503 Trunk Full")
