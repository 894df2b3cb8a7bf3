"""Released import path of `Request`; policies rely on it."""

from proxy.api.request import Policy, Request

__all__ = ["Policy", "Request"]
