"""`sipherd stop`: ends a server and waits for that, whatever state the server is in."""

from __future__ import annotations

import os
import signal
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from workers.control.health import is_frozen, is_stopping
from workers.tables.runtime_dir import is_in_use, owner_of

PATIENCE_S: Final = 15.0  # a little less than Pacemaker's
LOOK_S: Final = 0.01


def stop(folder: Path, patience_s: float = PATIENCE_S) -> None:
    """Have no server in `folder`: TERM for who hears it, KILL for who is frozen or takes longer."""
    until = time.monotonic() + patience_s
    told = owner_of(folder) if is_stopping(folder) else 0
    while is_in_use(folder):
        is_deaf = is_frozen(folder) or time.monotonic() >= until
        pid = owner_of(folder)
        if pid and (is_deaf or pid != told):  # a second TERM would cut short what is under way
            with suppress(ProcessLookupError):  # its children are about to follow it
                os.kill(pid, signal.SIGKILL if is_deaf else signal.SIGTERM)
            told = pid
        time.sleep(LOOK_S)
