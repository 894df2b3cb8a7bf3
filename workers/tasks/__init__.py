"""The `tasks` process, and the task processes that it supervises."""
