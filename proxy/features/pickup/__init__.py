"""Directed call pickup."""
