"""Asynchronous HTTP and SQL lookups that a policy can await."""
