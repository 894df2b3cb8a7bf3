"""Calls to the numbers of a PBX that registers as one user."""
