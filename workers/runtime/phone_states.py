"""The states of phones in `phone_list` and in the console."""

from __future__ import annotations

from typing import Final

PHONE_STATE_REACHABLE, PHONE_STATE_PUSH_ONLY, PHONE_STATE_OFFLINE, PHONE_STATE_WRONG_PASSWORD = (
    "there",
    "asleep",
    "gone",
    "wrong password",
)
PHONE_STATE_REJECTED: Final = "rejected"
# The states' names in JSON are kept for programs; people get these.
PHONE_STATE_LABELS: Final = {
    PHONE_STATE_REACHABLE: "online",
    PHONE_STATE_PUSH_ONLY: "reachable by push",
    PHONE_STATE_OFFLINE: "offline",
}
PHONE_STATE_ORDER: Final = (
    PHONE_STATE_WRONG_PASSWORD,
    PHONE_STATE_REJECTED,
    PHONE_STATE_OFFLINE,
    PHONE_STATE_PUSH_ONLY,
    PHONE_STATE_REACHABLE,
)
