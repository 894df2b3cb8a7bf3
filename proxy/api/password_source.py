"""Password lookup through the policy's `find_password` instead of the `subscriber` table.

The function is treated like the database: it is called only for credentials with a valid nonce,
once for all waiting requests, and its result is cached equally long. A LookupError or OSError marks
the password source as down. Any other exception fails only that query, because a username from the
network may have caused it.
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
    """A `find_password` result in the format of a storage query result."""

    status: int
    rows: Rows


class PolicyPasswords:
    """Query router: subscriber queries go to `find_password` if defined, others to storage."""

    def __init__(self, worker: WorkerContext, ask_storage: Ask) -> None:
        self._worker = worker
        self._ask_storage = ask_storage

    def ask(self, kind: bytes, fields: list[Field], pending: Pending) -> None:
        """Send a user query to `find_password` or to storage (callback for `UserLookup`)."""
        find: FindPassword | None = self._worker.features[Toolbox].find_password
        if find is None or kind != SUBSCRIBER or not isinstance(pending, Inquiry):
            self._ask_storage(kind, fields, pending)
        elif self._worker.pendings.begin(pending, FETCH_SECONDS, self._worker.now):
            Search(self._worker, find, pending).begin()


class Search(Task):
    """One invocation of the policy's `find_password`."""

    def __init__(self, worker: WorkerContext, find: FindPassword, inquiry: Inquiry) -> None:
        super().__init__(worker)
        self._find = find
        self._inquiry = inquiry
        # keeps the script alive across a reload (see `Run`)
        self._handler = find.__globals__.get("on_request")
        assert isinstance(inquiry.question, SubscriberQuestion)
        self._question = inquiry.question

    def begin(self) -> None:
        """Start the `find_password` coroutine."""
        self.start(Search._run)

    async def _run(self) -> None:
        question = self._question
        password = await self._find(self, question.username, question.realm)
        self._inquiry.finish(Found(Status.ANSWERED, rows_of(question, password)))

    def mistaken(self, error: BaseException) -> None:
        """Handle an exception in `find_password` by failing the query."""
        super().mistaken(error)
        is_away = type(error) is LookupError or isinstance(error, OSError)
        self._inquiry.finish(Found(Status.UNAVAILABLE if is_away else Status.FAILED, []))

    def concerned(self) -> dict[str, object]:
        """Return the context fields for log lines."""
        return {"work": "find_password"}


def rows_of(question: SubscriberQuestion, password: str | bytes | None) -> Rows:
    """Build `subscriber` rows from a password, or from "0x" plus an HA1; no rows for None."""
    if password is None:
        return []
    if not isinstance(password, str | bytes):
        raise TypeError(f"a password must be str or bytes, not {type(password).__name__}")
    text = as_bytes(password)
    if not 0 < len(text) <= PASSWORD_BYTES:
        raise ValueError(f"a password must have 1 to {PASSWORD_BYTES} bytes")
    name = question.full_name or question.username
    hashes: tuple[Field, Field, Field] = ha1s_of(name, question.realm, text)
    if found := _HA1.fullmatch(text):
        hashes = (found[1], None, None) if len(found[1]) == 32 else (None, found[1], None)
    return [[question.username, question.domain, None, *hashes, *hashes]]
