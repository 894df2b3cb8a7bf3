"""Which registrations the database has refused, as the storage process tells workers.

It says so on a page before it says that all until then has been written. A registration is named by
a mark: a hash of its AoR and its version. The page: u64 position, then the marks of the last ones.
Where there were more at once than it has room for, `position` is the end of the doubt: a change
before that place in the change ring may have been among them.
"""

from __future__ import annotations

import sys
from array import array
from collections import deque
from collections.abc import Iterable
from hashlib import blake2b
from typing import Final

from proxy.shm.page import Page

REMEMBERED: Final = 3_000


def mark_of(aor: bytes, version: int) -> int:
    """The name of one change of one AoR."""
    digest = blake2b(aor, digest_size=8, key=version.to_bytes(8, "little")).digest()
    return int.from_bytes(digest, sys.byteorder)


class Refusals:
    """What the page says, for one worker; looked at anew when it has changed."""

    def __init__(self, page: Page) -> None:
        self.page = page
        self.doubtful = 0
        self.marks: frozenset[int] = frozenset()
        self._serial = 0

    def look(self) -> bool:
        """Read what is new; whether there is anything."""
        serial = self.page.serial
        if serial != self._serial:
            self._serial = serial
            self.doubtful, *marks = array("Q", self.page.read() or bytes(8))
            self.marks = frozenset(marks)
        return serial != 0


class RefusalLog:
    """The page as its one writer keeps it; what the one before it has written still holds."""

    def __init__(self, page: Page) -> None:
        self.page = page
        self.doubtful, *marks = array("Q", page.read() or bytes(8))
        self.marks = deque(marks, REMEMBERED)

    def add(self, marks: Iterable[int], position: int) -> None:
        """These were refused, all of them before `position` in the change ring."""
        new = list(marks)
        if new:
            if len(new) > REMEMBERED:
                self.doubtful = position
            self.marks.extend(new)
            self.page.write(array("Q", [self.doubtful, *self.marks]).tobytes())
