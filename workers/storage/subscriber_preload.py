"""Preloads all subscribers, because a single query costs fifty times a row of a bulk read.

After a start, or after a quiet hour, all phones authenticate at once. When many users have been
looked up individually, the `subscriber` table is read page by page into the workers' shared cache,
if it fits.
"""

from __future__ import annotations

from typing import Any, Final

from sqlalchemy import bindparam, select

from proxy.features.auth.result_cache import FOUND, AnswerCache
from proxy.features.auth.user_queries import SubscriberQuestion
from proxy.registrar.domains import plain_domain
from proxy.storage import schema
from workers.runtime.child import Child
from workers.storage.circuit_breaker import Unavailable
from workers.storage.database import BadStatement
from workers.storage.database_set import DatabaseSet
from workers.storage.query_handlers import CREDENTIALS, fields_of
from workers.tables.users import answers_of

CROWD: Final = 500  # individual lookups within PERIOD_S that trigger a preload
PERIOD_S: Final = 10.0
PAGE: Final = 1_000
ROOM: Final = 3 / 4  # share of the cache for users; the rest is for aliases and negative entries
AGAIN: Final = 3 / 4  # minimum interval between preloads, as a share of the cache TTL

_id: Final = schema.subscriber.c.id
_PAGE: Final = CREDENTIALS.where(_id > bindparam("after")).order_by(_id).limit(PAGE)
_BEYOND: Final = select(_id).order_by(_id).limit(1).offset(bindparam("room"))


class UserGroups:
    """Detects bursts of subscriber lookups and preloads all subscribers into the cache."""

    def __init__(self, child: Child, databases: DatabaseSet) -> None:
        self.child = child
        self.databases = databases
        self.asked = 0
        self.since = 0.0
        self.again_at = 0.0
        self.after = -1  # id of the last row read; -1 if no preload is running

    def note(self, users: int, now: float) -> None:
        """Count individual subscriber lookups, and start a preload if there is a burst."""
        if now >= self.since + PERIOD_S:
            self.since, self.asked = now, 0
        self.asked += users
        if self.asked >= CROWD and now >= self.again_at and self.after < 0:
            self.begin(now)

    def begin(self, now: float) -> None:
        """Start a preload if all users fit into the cache and `[auth] use_domain` is on."""
        auth, tables = self.child.config.auth, self.child.tables.access
        self.again_at = now + auth.cache_ttl * AGAIN
        if tables is None or not auth.enabled or not auth.use_domain:
            return
        self.cache: AnswerCache = answers_of(auth, tables)
        try:
            if not self.databases.fetch(_BEYOND, room=int(tables.answers.capacity * ROOM)):
                self.after = 0
        except (Unavailable, BadStatement):
            return

    def tick(self, wall: int) -> bool:
        """Load the next page of a running preload. Return True if more may follow."""
        if self.after < 0:
            return False
        try:
            rows = self.databases.fetch(_PAGE, after=self.after)
        except (Unavailable, BadStatement):
            rows = []
        for row in rows:
            self.keep(row, wall)
        self.after = rows[-1].id if len(rows) == PAGE else -1
        return self.after >= 0

    def keep(self, row: Any, wall: int) -> None:
        """Put one subscriber row into the cache, unless a fresh entry is already there."""
        fields = fields_of(row)
        name, domain = fields[0] or b"", plain_domain(fields[1] or b"")
        question = SubscriberQuestion(
            name, domain, use_domain=True, calculate_ha1=self.child.config.auth.calculate_ha1
        )
        known = self.cache.look(question.key)
        if not self.cache.is_fresh(known, wall) or self.cache.is_ageing(known, wall):
            self.cache.keep(question.key, FOUND, question.encode([fields]) or b"", wall)
