"""How far a branch of a forwarded request has come, and what its timers mean."""

from typing import Final

LOCATING: Final = 0  # no address yet
CALLING: Final = 1  # sent, nothing heard
PROCEEDING: Final = 2  # a provisional response came
FINAL: Final = 3

TIMER_C: Final = 0
CANCEL_PATIENCE: Final = 1  # §9.1: 64*T1 after a CANCEL a branch counts as cancelled, answer or not
SILENCE: Final = 2
