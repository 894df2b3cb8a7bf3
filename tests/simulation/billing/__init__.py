"""Calls through the provider set-up, judged by the carriers' own ledger.

A seed chooses the call feature, topology hiding, each party's transport and network, an interruption before each step,
and the misbehaviour of phones and carriers. The node is one worker with the timekeeper's dialog sweep, so a seed takes
milliseconds. whole_nodes.py runs the same scenarios through a cluster.
`tests/simulation/nodes` covers crashes and failovers.
"""
