"""Released import path of `Server` and `every`; policies rely on it."""

from proxy.core.runner import Server, every

__all__ = ["Server", "every"]
