"""Routing to contacts that only their home node can reach."""
