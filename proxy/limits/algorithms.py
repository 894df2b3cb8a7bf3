"""IDs and OpenSIPS names of the rate limit algorithms, explained in docs/limits.md."""

from typing import Final

TAILDROP: Final = 0
RED: Final = 1
SBT: Final = 2
NETWORK: Final = 3
FEEDBACK: Final = 4
SECOND: Final = 5  # sipherd only: at most N requests in any one second

ALGORITHM_NAMES: Final = ("TAILDROP", "RED", "SBT", "NETWORK", "FEEDBACK", "SECOND")
ALGORITHM_IDS: Final = {name: number for number, name in enumerate(ALGORITHM_NAMES)} | {
    "HISTORY": SBT
}


def rate_limit_algorithm_id(name: str) -> int:
    """Return the ID of a rate limit algorithm by case-insensitive name, or raise ValueError."""
    number = ALGORITHM_IDS.get(name.upper())
    if number is None:
        raise ValueError(f"unknown algorithm {name}: use one of {', '.join(ALGORITHM_IDS)}")
    return number
