"""Finds sipherd objects in reference cycles, which workers never collect."""

from __future__ import annotations

import gc

SIPHERD_MODULE_PREFIXES = ("proxy.", "sipherd_routing", "tests.support.calls.policies")


def leaked_cycle_types() -> list[str]:
    """Collect garbage and return the types of sipherd objects that were in cycles."""
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        gc.collect()
        types = [
            f"{type(obj).__module__}.{type(obj).__qualname__}"
            for obj in gc.garbage
            if type(obj).__module__.startswith(SIPHERD_MODULE_PREFIXES) or type(obj).__name__ == "coroutine"
        ]
    finally:
        gc.garbage.clear()
        gc.set_debug(0)
        gc.collect()
    return types
