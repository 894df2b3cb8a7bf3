"""Calls whose ends are moved: a transfer that the server carries out, and what joined calls say."""
