"""The sizes of generated tests: small by default, full with `SIPHERD_FULL=1`."""

import os

IS_FULL_SIZE = bool(os.environ.get("SIPHERD_FULL"))


def sized(default: int, *, full: int) -> int:
    """Return the number of seeds, examples or repetitions for this run."""
    return full if IS_FULL_SIZE else default
