"""Version numbers and merge operations for records that are replicated between cluster nodes."""
