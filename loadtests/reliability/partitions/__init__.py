"""Measures what faults of the network cost a pair under keepalived."""
