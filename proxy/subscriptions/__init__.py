"""BLF and presence subscriptions and their notifications (RFC 6665, RFC 4235)."""
