"""The result of the last configuration reload, stored in shared memory for `sipherd reload` to read."""

from __future__ import annotations

import json
from typing import Final, NamedTuple

from proxy.shm.shared_byte_string import SharedByteString

RELOAD_STATE_FILE: Final = "reloads.state"


class ReloadOutcome(NamedTuple):
    """The result of the last configuration reload, and the numbers of reloads started and finished
    so far. `sipherd reload` reads it from shared memory.
    """

    begun: int = 0
    ended: int = 0
    edition: int = 0  # active configuration revision
    changed: str = ""  # what the last reload changed, if it succeeded
    refused: tuple[str, ...] = ()  # why the last reload was rejected

    @classmethod
    def read(cls, shared_buffer: SharedByteString) -> ReloadOutcome:
        """Read the outcome of the last configuration reload from shared memory."""
        return cls(**json.loads(shared_buffer.read() or b"{}"))

    def write(self, shared_buffer: SharedByteString) -> None:
        """Write this reload outcome as JSON to the shared memory `shared_buffer`, for `sipherd reload` to read."""
        shared_buffer.write(json.dumps(self._asdict()).encode())
