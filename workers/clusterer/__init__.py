"""The clusterer: the process that replicates this node's tables with other nodes.

ZeroMQ is imported only in that process, after the fork, so that no other process has its threads.
"""

from __future__ import annotations

from workers.runtime.child import ChildProcessContext, import_entry_point


def run(process_context: ChildProcessContext) -> int:
    """Run the clusterer process until it is asked to stop."""
    return import_entry_point("workers.clusterer.process", "serve")(process_context)
