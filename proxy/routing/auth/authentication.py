"""Released import path of `User`; policies rely on it."""

from proxy.core.user import User

__all__ = ["User"]
