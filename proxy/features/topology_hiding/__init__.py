"""Topology hiding: each party sees only this server; hidden headers travel encrypted."""
