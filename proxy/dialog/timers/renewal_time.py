"""When a call must renew its reservation, from the first line of that field (billing/reservation.py)."""

from __future__ import annotations

from proxy.dialog.encoding.fields import read_optional_field_value
from proxy.dialog.encoding.header import read_answered_ms
from proxy.dialog.encoding.optional_fields import RESERVATION_FIELD


def read_renewal_time(record: bytes) -> int:
    """Return the Unix time at which an answered call must renew its reservation; 0 if it need not."""
    stored = read_optional_field_value(record, RESERVATION_FIELD)
    if not stored or not read_answered_ms(record):
        return 0
    p = stored
    after_s = renew_at = spaces = 0
    for index in range(len(stored)):  # without objects, because every answer, ACK and round of pings comes here
        if p[index] == ord(" ") and spaces < 2:
            spaces += 1
        elif not ord("0") <= p[index] <= ord("9") or after_s + renew_at > 0xFFFF_FFFF:
            break
        elif spaces == 1:
            after_s = 10 * after_s + p[index] - ord("0")
        elif spaces == 2:
            renew_at = 10 * renew_at + p[index] - ord("0")
    return min(read_answered_ms(record) // 1_000 + after_s if after_s and not renew_at else renew_at, 0xFFFF_FFFE)
