"""Digest authentication, subscriber lookups and trusted address groups."""
