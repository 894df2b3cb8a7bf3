"""The clusterer: the process that keeps this node's tables equal with other nodes'.

ZeroMQ is imported in the process itself, after the fork: its threads belong to nobody else.
"""

from __future__ import annotations

from workers.runtime.child import Child, load_run


def run(child: Child) -> int:
    """Follow the other nodes, and tell them, until asked to stop."""
    return load_run("workers.clusterer.process", "serve")(child)
