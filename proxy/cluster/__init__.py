"""Replication of tables between cluster nodes: record versions, conflict resolution and peer links."""
