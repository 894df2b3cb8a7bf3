"""Edge proxy in front of another registrar, using Path (RFC 3327)."""
