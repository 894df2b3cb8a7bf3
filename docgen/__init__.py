"""Generates the reference, the man page and the site of the manual in docs/."""
