"""Released import path of `Server` and `every`; policies rely on it."""

from proxy.api.server import Server, every

__all__ = ["Server", "every"]
