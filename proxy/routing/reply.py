"""Released import path of `Reply`; policies rely on it."""

from proxy.core.reply import Reply

__all__ = ["Reply"]
