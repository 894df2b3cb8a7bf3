"""Simulated phones that register and call, and the SIP messages they send."""
