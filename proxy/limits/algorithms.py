"""IDs and OpenSIPS names of the rate limit algorithms, explained in docs/limits.md."""

from typing import Final

ALGORITHM_TAILDROP: Final = 0
ALGORITHM_RED: Final = 1
ALGORITHM_SLOT_BASED_TAILDROP: Final = 2
ALGORITHM_NETWORK_LOAD: Final = 3
ALGORITHM_CPU_FEEDBACK: Final = 4
ALGORITHM_SLIDING_WINDOW_1S: Final = 5  # sipherd only: at most N requests in any one second

ALGORITHM_NAMES: Final = ("TAILDROP", "RED", "SBT", "NETWORK", "FEEDBACK", "SECOND")
ALGORITHM_IDS_BY_NAME: Final = {name: number for number, name in enumerate(ALGORITHM_NAMES)} | {
    "HISTORY": ALGORITHM_SLOT_BASED_TAILDROP
}


def rate_limit_algorithm_id(name: str) -> int:
    """Return the ID of a rate limit algorithm by case-insensitive name, or raise ValueError."""
    algorithm_id = ALGORITHM_IDS_BY_NAME.get(name.upper())
    if algorithm_id is None:
        raise ValueError(f"unknown algorithm {name}: use one of {', '.join(ALGORITHM_IDS_BY_NAME)}")
    return algorithm_id
