"""Crash recovery for requests that have no final response yet.

Each is copied to shared memory, so that another worker can run the policy for it again.
"""
