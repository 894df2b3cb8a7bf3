"""Reliability tests: crashes, faults and floods must not lose any data."""
