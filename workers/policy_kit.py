"""Public import path of `PolicyKit`, for policy tests."""

from workers.testing.policy_kit import CALLER, PolicyKit

__all__ = ["CALLER", "PolicyKit"]
