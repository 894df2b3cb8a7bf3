"""The storage process: the only one that knows a database driver.

SQLAlchemy and the driver are imported in the process itself, after the fork: no other carries them.
"""

from __future__ import annotations

from workers.runtime.child import Child, load_run


def run(child: Child) -> int:
    """Serve databases until asked to stop."""
    return load_run("workers.storage.process", "serve")(child)
