"""Gateway sets: routing requests to carriers, media servers and upstream registrars.

This package does no I/O. It covers gateway selection, health and call limits.
"""
