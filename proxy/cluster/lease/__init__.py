"""The lease that allows one node to act for a sharing tag with a virtual IP (rule R13 in ARCHITECTURE.md).

Start with the transition table in `table.py`; `lease.py` evaluates its conditions. Like the rest of the cluster logic,
this package does no I/O. All times are monotonic, in milliseconds.
"""
