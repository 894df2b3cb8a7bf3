"""Deterministic simulation of whole clusters in one process, with faults and virtual time."""
