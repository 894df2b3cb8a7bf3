"""Translates the functions of the old servers' modules, one topic per module."""
