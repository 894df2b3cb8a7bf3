"""Runs a routing policy in a simulated proxy, without a network and with a simulated clock.

Example:
    from sipherd.testing import PolicyKit


    def test_registered_phone_rings() -> None:
        kit = PolicyKit("routing.py", domains=["example.com"])
        kit.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060")
        trying, invite = kit.request("INVITE", "sip:bob@example.com")
        assert invite.line == "INVITE sip:bob@192.0.2.2:5060"
"""

from sipherd.testing.fake_worker import Sent
from sipherd.testing.policy_kit import CALLER, PolicyKit

__all__ = ["CALLER", "PolicyKit", "Sent"]
