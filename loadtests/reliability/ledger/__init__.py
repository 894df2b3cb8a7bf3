"""The ledger test: compares the ledger (what the simulated phones and carriers saw of each call)
with the nodes' CDRs and dialogs.

`agent.py`, `traffic.py` and `audit.py` do no I/O, so the simulation of whole nodes uses them too.
The automatic phones in `loadtests/phones` are built on `agent.py`.
"""
