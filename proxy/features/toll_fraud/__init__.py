"""Toll-fraud protection that applies to every policy (see SECURITY.md)."""
