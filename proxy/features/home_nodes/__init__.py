"""Routing to contacts that are reachable only through the cluster node at which they registered, their home node."""
