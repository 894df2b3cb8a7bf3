"""Push notifications for mobile apps (RFC 8599)."""
