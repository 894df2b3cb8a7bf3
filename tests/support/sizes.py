"""The sizes of generated tests: small by default, full with `SIPHERD_FULL=1`."""

import os
from typing import TypeVar

Size = TypeVar("Size")
IS_FULL_SIZE = bool(os.environ.get("SIPHERD_FULL"))


def sized(default: Size, *, full: Size) -> Size:
    """Return the number of seeds, examples or repetitions, or the list of cases, for this run."""
    return full if IS_FULL_SIZE else default
