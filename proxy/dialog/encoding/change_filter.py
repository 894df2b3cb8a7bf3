"""Tells the changes of a call from the writes of its pings, which are most of a dialog table's changes."""

from __future__ import annotations

from proxy.dialog.encoding import layout
from proxy.dialog.encoding.fields import copy_with_optional_field
from proxy.dialog.encoding.header import read_state
from proxy.dialog.encoding.optional_fields import LAST_SEEN_FIELD
from proxy.dialog.encoding.record import is_record_well_formed
from proxy.dialog.states import DialogState


class CallChangeFilter:
    """The fingerprints of the confirmed calls, as they were last passed on."""

    def __init__(self) -> None:
        self._fingerprints: dict[bytes, int] = {}

    def clear(self) -> None:
        """Forget all fingerprints, so that the next write to each call counts as a change."""
        self._fingerprints.clear()

    def has_changed(self, key: bytes, record: bytes | None) -> bool:
        """Return False if only pings have written to a call's record since the previous call with this key."""
        previous = self._fingerprints.pop(key, None)
        if record is None or not is_record_well_formed(record) or read_state(record) != DialogState.CONFIRMED:
            return True
        fingerprint = self._fingerprints[key] = _fingerprint_without_pings(record)
        return fingerprint != previous


def _fingerprint_without_pings(record: bytes) -> int:
    """Hash all but the record's version, its next check, the server's own CSeq numbers and the billing evidence."""
    record = copy_with_optional_field(record, LAST_SEEN_FIELD, b"")
    strings_at = layout.RECORD_HEADER_BYTES + record[layout.LEG_COUNT_OFFSET] * layout.LEG_HEADER_BYTES
    parts = [
        record[layout.DIALOG_ID_OFFSET : layout.NEXT_TIMER_CHECK_AT_S_OFFSET],
        record[layout.FLAGS_OFFSET : layout.RECORD_HEADER_BYTES],
        record[strings_at:],
    ]
    for leg in range(layout.RECORD_HEADER_BYTES, strings_at, layout.LEG_HEADER_BYTES):
        parts.append(record[leg : leg + layout.LEG_OWN_CSEQ_TO_CALLEE_OFFSET])
        parts.append(record[leg + layout.LEG_ANSWERED_MS_OFFSET : leg + layout.LEG_CALLER_CSEQ_AT_OWN_REQUEST_OFFSET])
    return hash(tuple(parts))
