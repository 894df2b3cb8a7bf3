"""Environment variables that tell a new program to take over from a running server."""

from __future__ import annotations

from typing import Final

UPGRADE_STATE_FD_ENV_VAR: Final = "SIPHERD_HANDOVER"  # descriptor of the hand-over state
DRY_RUN_ENV_VAR: Final = "SIPHERD_TRIAL"  # dry run: only check that the takeover would work
