"""The priorities of the jobs in call_jobs.py."""

from enum import IntEnum


class Priority(IntEnum):
    """The order in which jobs get their turn. From `RESTORES_AUDIO` on, they wait while others await responses."""

    IMMEDIATE = 0  # a call's end, an emergency call, a recording's pause
    LOCAL = 1  # work that awaits no response, and paces itself
    RESTORES_AUDIO = 2
    NORMAL = 3
    OPTIONAL = 4  # the call works without it
