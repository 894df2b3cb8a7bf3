"""Released import path of `User`; policies rely on it."""

from proxy.features.auth.authentication import User

__all__ = ["User"]
