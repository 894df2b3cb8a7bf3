"""The lease that allows one node to act for a sharing tag with a virtual IP (rule R13 in ARCHITECTURE.md).

Like the rest of the cluster logic, this package does no I/O. All times are monotonic, in milliseconds.
"""
