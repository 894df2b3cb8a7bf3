"""Locally generated requests, for which the server is the UAC (RFC 3261 §8.1)."""
