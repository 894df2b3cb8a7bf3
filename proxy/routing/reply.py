"""Re-exports `Reply`, because policies written for earlier releases import it from this module."""

from proxy.core.reply import Reply

__all__ = ["Reply"]
