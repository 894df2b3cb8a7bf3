"""States and timer kinds of a forwarded request's branch."""

from typing import Final

RESOLVING_DNS: Final = 0  # no address yet
CALLING: Final = 1  # sent, no response yet
PROCEEDING: Final = 2  # provisional response received
FINAL_RESPONSE_RECEIVED: Final = 3

TIMER_C: Final = 0
# §9.1: 64*T1 after a CANCEL the branch counts as cancelled, even without a response
CANCEL_TIMEOUT_TIMER_ID: Final = 1
RESPONSE_TIMEOUT_TIMER_ID: Final = 2
