"""Key-value tables for policies, shared by all workers and cluster nodes."""
