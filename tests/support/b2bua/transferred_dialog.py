"""Finds the dialog that is being transferred."""

from __future__ import annotations

from proxy.dialog.view import DialogView
from tests.support.features.blf_harness import Harness


def transferred_call_key(harness: Harness) -> bytes:
    """Return the key of the dialog that is being transferred."""
    rows = harness.world.dialog_table.scan(0, 100)[0]
    return next(key for key, payload in rows if DialogView(key, payload).transfer_state)
