"""Requests in setup, stored in shared memory so that another worker can resume them."""
