"""The CDR copies on this node's disk, their index, and the queries that read them. Queries start in `copies.py`."""
