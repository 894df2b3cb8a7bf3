"""A deterministic simulation of two whole nodes, judged by a ledger on the phones' side.

The workers, the timekeeper and the clusterer are the real ones, on real shared tables, with the
configuration of docs/provider.md and a provider policy. Only the clocks, the sockets, the supervisor and
the database are simulated. `__main__.py` explains how to run it.
"""
