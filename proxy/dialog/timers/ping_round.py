"""The write for a round of pings that repeats the previous one, as a change for `Dialog.commit_change`."""

from __future__ import annotations

import cython

from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.header import write_next_check_s, write_own_cseq

if not cython.compiled:
    from proxy.shm.little_endian import mutable_copy


class PingRound:
    """A round of OPTIONS pings on one leg, which holds for as long as the record has the CAS token `cas_token`."""

    def __init__(self, cas_token: int, leg: int) -> None:
        self.cas_token, self.leg = cas_token, leg
        self.caller_cseq = self.callee_cseq = 0  # 0 if that party is not pinged
        self.next_check_at = 0


def allocate_next_round(dialog: Dialog, previous: PingRound) -> bytearray | None:
    """Store what `allocate_cseq` would for each pinged party, and `previous.next_check_at`."""
    if dialog.cas_token != previous.cas_token:
        return None
    draft = mutable_copy(dialog.encoded_record)
    write_next_check_s(draft, previous.next_check_at)
    if previous.caller_cseq:
        write_own_cseq(draft, previous.leg, True, previous.caller_cseq + 1)
    if previous.callee_cseq:
        write_own_cseq(draft, previous.leg, False, previous.callee_cseq + 1)
    return draft
