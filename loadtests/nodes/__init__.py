"""Helpers that start, pair, kill and upgrade servers as black boxes."""
