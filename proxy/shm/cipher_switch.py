"""The switch time, from which a node issues AES-SIV tokens; see proxy/core/signing/released_tokens.py.

It is a word in the header of the location table, so a restart, a resize and a backup keep it.
"""

from __future__ import annotations

from typing import Final

from proxy.shm.arena import Arena
from proxy.shm.layout import FILE_SPECIFIC_HEADER_OFFSET

ROLLBACK_PERIOD_S: Final = 86_400
NO_TRANSITION: Final = 1  # the switch time in a table that this version has created; release 1.4 leaves 0 there
_SWITCH_TIME_OFFSET: Final = FILE_SPECIFIC_HEADER_OFFSET + 1_216


def read_switch_time(table_file: Arena) -> int:
    """Return the switch time as a Unix time."""
    return table_file.u64(_SWITCH_TIME_OFFSET)


def postpone_switch(table_file: Arena, switch_time: int) -> None:
    """Store a switch time, unless the stored one is later."""
    if switch_time > read_switch_time(table_file):
        table_file.put_u64(_SWITCH_TIME_OFFSET, switch_time)


def begin_transition(table_file: Arena, now_s: int, is_replacing_release: bool = False) -> None:
    """Start the rollback period if release 1.4 has created the table, or is being replaced in place."""
    if is_replacing_release or not read_switch_time(table_file):
        postpone_switch(table_file, now_s + ROLLBACK_PERIOD_S)
