"""Requests that we send ourselves (RFC 3261 §8.1)."""
