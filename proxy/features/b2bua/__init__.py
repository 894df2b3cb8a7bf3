"""Bridged calls: server-side transfer, parking, and signalling between bridged legs."""
