"""Finds sipherd objects in reference cycles, which workers never collect."""

from __future__ import annotations

import gc

OURS = ("proxy.", "sipherd_routing", "tests.support.calls.policies")


def leaked_cycle_types() -> list[str]:
    """Collect garbage and return the types of sipherd objects that were in cycles."""
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        gc.collect()
        found = [
            f"{type(thing).__module__}.{type(thing).__qualname__}"
            for thing in gc.garbage
            if type(thing).__module__.startswith(OURS) or type(thing).__name__ == "coroutine"
        ]
    finally:
        gc.garbage.clear()
        gc.set_debug(0)
        gc.collect()
    return found
