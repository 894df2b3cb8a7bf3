"""Shared memory tables, inboxes and counters that stay consistent if a process crashes."""
