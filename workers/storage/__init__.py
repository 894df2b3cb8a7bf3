"""The storage process, the only process that uses a database driver.

SQLAlchemy and the driver are imported after the fork, so no other process loads them.
"""

from __future__ import annotations

from workers.runtime.child import ChildProcessContext, import_entry_point


def run(process_context: ChildProcessContext) -> int:
    """Run the storage process until it is told to stop, and return the exit status."""
    return import_entry_point("workers.storage.process", "serve")(process_context)
