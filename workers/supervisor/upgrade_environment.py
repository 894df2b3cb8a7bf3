"""Environment variables for an upgrade, which tell the new sipherd version to take over from the running server."""

from __future__ import annotations

from typing import Final

UPGRADE_STATE_FD_ENV_VAR: Final = "SIPHERD_HANDOVER"  # descriptor of the hand-over state
UPGRADE_DRY_RUN_ENV_VAR: Final = "SIPHERD_TRIAL"  # dry run: only check that the takeover would work
