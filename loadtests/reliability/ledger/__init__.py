"""The ledger test: what the phones and carriers saw, compared with what the nodes recorded.

`agent.py`, `traffic.py` and `audit.py` do no I/O, so the simulation of whole nodes uses them too.
"""
