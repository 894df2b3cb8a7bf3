"""Re-exports `Request` and `Policy`, because existing policies import them from this module."""

from proxy.api.request import Policy, Request

__all__ = ["Policy", "Request"]
