"""Passwords that the policy finds: `find_password` stands in the place of the table `subscriber`.

It is asked as storage is: only for credentials with a nonce of ours, once for all who wait, and
what it says is kept for as long. An error of its own spoils that question alone, for a name from
the network may have led to it; a LookupError or OSError says that the source is away.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any, Final

from proxy.api.server import Task
from proxy.core.context import WorkerContext
from proxy.core.pending import Pending
from proxy.features.auth.user_lookup import Ask, Inquiry
from proxy.features.auth.user_queries import SUBSCRIBER, Field, Rows, SubscriberQuestion
from proxy.features.policy_tools.toolbox import Toolbox
from proxy.limits.bounds import FETCH_SECONDS, PASSWORD_BYTES
from proxy.sip.digest import ha1s_of
from proxy.sip.grammar import as_bytes
from proxy.storage.queries import Status

FindPassword = Callable[[Any, bytes, bytes], Coroutine[Any, Any, str | bytes | None]]

_HA1: Final = re.compile(rb"0x([0-9a-fA-F]{32}|[0-9a-fA-F]{64})")


@dataclass(slots=True)
class Found:
    """What storage would have answered."""

    status: int
    rows: Rows


class PolicyPasswords:
    """Asks the policy for passwords, if it has a `find_password`, and storage for all else."""

    def __init__(self, worker: WorkerContext, ask_storage: Ask) -> None:
        self._worker = worker
        self._ask_storage = ask_storage

    def ask(self, kind: bytes, fields: list[Field], pending: Pending) -> None:
        """As UserLookup wants it."""
        find: FindPassword | None = self._worker.features[Toolbox].find_password
        if find is None or kind != SUBSCRIBER or not isinstance(pending, Inquiry):
            self._ask_storage(kind, fields, pending)
        elif self._worker.pendings.begin(pending, FETCH_SECONDS, self._worker.now):
            Search(self._worker, find, pending).begin()


class Search(Task):
    """One run of `find_password`."""

    def __init__(self, worker: WorkerContext, find: FindPassword, inquiry: Inquiry) -> None:
        super().__init__(worker)
        self._find = find
        self._inquiry = inquiry
        self._handler = find.__globals__.get("on_request")  # keeps a replaced script (Run)
        assert isinstance(inquiry.question, SubscriberQuestion)
        self._question = inquiry.question

    def begin(self) -> None:
        """Ask."""
        self.start(Search._run)

    async def _run(self) -> None:
        question = self._question
        password = await self._find(self, question.username, question.realm)
        self._inquiry.finish(Found(Status.ANSWERED, rows_of(question, password)))

    def mistaken(self, error: BaseException) -> None:
        """Nobody can tell."""
        super().mistaken(error)
        is_away = type(error) is LookupError or isinstance(error, OSError)
        self._inquiry.finish(Found(Status.UNAVAILABLE if is_away else Status.FAILED, []))

    def concerned(self) -> dict[str, object]:
        """What a line of the log is about."""
        return {"work": "find_password"}


def rows_of(question: SubscriberQuestion, password: str | bytes | None) -> Rows:
    """The row of `subscriber` for a password, or "0x" and an HA1; none for None."""
    if password is None:
        return []
    if not isinstance(password, str | bytes):
        raise TypeError(f"a password is a text, not {type(password).__name__}")
    text = as_bytes(password)
    if not 0 < len(text) <= PASSWORD_BYTES:
        raise ValueError(f"a password has 1 to {PASSWORD_BYTES} bytes")
    name = question.full_name or question.username
    hashes: tuple[Field, Field, Field] = ha1s_of(name, question.realm, text)
    if found := _HA1.fullmatch(text):
        hashes = (found[1], None, None) if len(found[1]) == 32 else (None, found[1], None)
    return [[question.username, question.domain, None, *hashes, *hashes]]
