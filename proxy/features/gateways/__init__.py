"""Gateway sets: load balancing, failover, trunk authentication and health checks."""
