"""Scheduling of BLF and presence NOTIFYs from the dialog table (RFC 6665, 4235, 3856).

Every notification is built from the current calls. The last state sent to each watcher is cached
only to avoid duplicates; if the cache is lost or delivery is in doubt, the state is sent again. The
CSeq, which is also the document version, counts tenths of a second since the subscription began, so
it increases whichever process or node sends the next NOTIFY.
"""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple
from zlib import crc32

from proxy.limits import bounds
from proxy.registrar.binding import Binding
from proxy.registrar.expire import ExpiryHorizon
from proxy.registrar.lookup import Target
from proxy.subscriptions.documents import dialog_of, document, presence_document, presence_of
from proxy.subscriptions.notification import Notice
from proxy.subscriptions.subscriptions import (
    ACCOUNT,
    DIALOG,
    PRESENCE,
    WATCHED,
    Subscriptions,
    package_of,
)
from proxy.subscriptions.user_calls import UserCalls

PAUSE_S: Final = 1.0  # minimum interval between NOTIFYs to one watcher
ROUND_S: Final = 60.0  # every watched user is checked at least this often
AT_ONCE: Final = 2_000  # users checked per tick
UNSURE_S: Final = 64.0  # a NOTIFY may wait 32 s for its predecessor, then be retransmitted for 32 s
AGAIN_S: Final = 0.1  # retry delay when a worker's inbox is full
ASKED: Final = 200  # calls probed per tick


class Told(NamedTuple):
    """The state last sent to a watcher."""

    at: float
    cseq: int  # CSeq of the SUBSCRIBE that it refers to
    is_over: bool
    shown: str | None  # the state sent; None if delivery is in doubt

    def says(self, wanted: Told) -> bool:
        """Return True if `wanted` needs no new NOTIFY.

        After termination the state is irrelevant.
        """
        return self[1:3] == wanted[1:3] and (self.is_over or self.shown == wanted.shown)


class Watched:
    """Cached state of a watched user, as of the last check."""

    def __init__(self) -> None:
        self.told: dict[bytes, Told] = {}  # by subscription ID
        self.phones: frozenset[bytes] = frozenset()  # the user's phones, as identified in calls
        # the watchers' accounts; None if stored by an older version
        self.watchers: list[bytes | None] = []


class Notifier:
    """Decides which NOTIFYs to send for the watched users of one node.

    Args:
        acts: Returns True if this node is responsible for a watcher (R13).
        send: Passes a NOTIFY to a worker.
        ask: Asks a worker to check whether a call is still up.
        horizon: Returns the expiry cutoffs for subscription records.
        shows_callers: Whether BLF notifications include the remote party.
    """

    def __init__(
        self,
        subscriptions: Subscriptions,
        calls: UserCalls,
        acts: Callable[[Binding], bool],
        send: Callable[[Notice], bool],
        ask: Callable[[bytes], bool],
        horizon: Callable[[int], ExpiryHorizon],
        shows_callers: bool = False,
    ) -> None:
        self.calls = calls
        self._subscriptions = subscriptions
        self._acts = acts
        self._send = send
        self._ask = ask
        self._horizon = horizon
        self._shows_callers = shows_callers
        self._watched: dict[bytes, Watched] = {}
        self._users: dict[bytes, bytes] = {}  # AoR by phone ID
        self._lamps: Counter[bytes | None] = Counter()  # number of subscriptions per watcher
        self._due: list[tuple[float, bytes]] = []
        self._due_at: dict[bytes, float] = {}
        self._unsure: list[bytes] = []  # calls that may have ended

    def found(self, aor: bytes, now: float, wall: int) -> None:
        """Schedule a check of a watched user found by a full scan of the subscriptions.

        Unless a subscription is recent, the watchers were notified before, so checks are spread
        over `ROUND_S`.
        """
        is_new = any(each.modified >= wall - UNSURE_S for each in self._subscriptions.of(aor))
        spread = 0 if is_new or aor in self._watched else crc32(aor) % 1_000 / 1_000
        self.subscribed(aor, now + spread * ROUND_S)

    def subscribed(self, aor: bytes, now: float) -> None:
        """Schedule a check of a user whose subscriptions have changed."""
        self._watched.setdefault(aor, Watched())
        self._look_at(aor, now)

    def registered(self, aor: bytes, now: float, wall: int) -> None:
        """Schedule a check of a watched user if a registration has changed the user's phones."""
        watched = self._watched.get(aor)
        if watched is not None and watched.phones != self.calls.places(aor, wall).keys():
            self._look_at(aor, now)

    def called(self, parties: Iterable[bytes], now: float) -> None:
        """Schedule a check of the watched users among the parties of changed calls."""
        for party in parties:
            aor = self._users.get(party, party)
            if aor in self._watched:
                self._look_at(aor, now)

    def greedy(self) -> list[bytes]:
        """Return the watchers that have reached the limit of subscriptions."""
        return [who for who, lamps in self._lamps.items() if who and lamps >= bounds.WATCHED]

    def doubt(self, now: float, everything: bool) -> None:
        """Resend recent NOTIFYs, because they may have been lost.

        With `everything`, all other states are also resent at their next regular check.
        """
        for aor, watched in self._watched.items():
            is_recent = any(told.at >= now - UNSURE_S for told in watched.told.values())
            if is_recent:
                self._look_at(aor, now)
            if is_recent or everything:
                for name, told in watched.told.items():
                    watched.told[name] = told._replace(shown=None)

    def question(self) -> None:
        """Queue a probe of every watched call, because its end may have been missed."""
        watched = (
            key
            for key, parties in self.calls.live()
            if any(self._users.get(party, party) in self._watched for party in parties)
        )
        self._unsure = list(watched)

    def tick(self, now: float, wall_ms: int) -> None:
        """Send the queued call probes and check the users that are due."""
        for _ in range(min(ASKED, len(self._unsure))):
            if not self._ask(self._unsure[-1]):
                break
            self._unsure.pop()
        for _ in range(AT_ONCE):
            if not self._due or self._due[0][0] > now:
                return
            at, aor = heapq.heappop(self._due)
            if self._due_at.get(aor) == at:
                del self._due_at[aor]
                self._look(aor, now, wall_ms)

    def _look_at(self, aor: bytes, at: float) -> None:
        if at < self._due_at.get(aor, float("inf")):
            self._due_at[aor] = at
            heapq.heappush(self._due, (at, aor))

    def _look(self, aor: bytes, now: float, wall_ms: int) -> None:
        """Send a NOTIFY to each of a user's watchers whose state is out of date."""
        wall = wall_ms // 1_000
        watchers = self._subscriptions.of(aor)
        places = self.calls.places(aor, wall) if watchers else {}
        before = self._learn(aor, watchers, frozenset(places), wall)
        if not watchers:
            return
        self._look_at(aor, now + ROUND_S)
        packages = [package_of(watcher) for watcher in watchers]
        says = self._states(aor, places, PRESENCE in packages)
        after = self._watched[aor].told
        settled = True
        for watcher, package in zip(watchers, packages, strict=True):
            told, shown = before.get(watcher.instance), says[package]
            wanted = Told(now, watcher.cseq, not watcher.is_live(wall), shown)
            if not watcher.silent and (told is None or not told.says(wanted)):
                if told is not None and now < told.at + PAUSE_S:
                    again = told.at + PAUSE_S
                elif self._tell(aor, watcher, shown, wall_ms):
                    told, again = wanted, 0.0
                else:
                    again = now + AGAIN_S
                if again:
                    settled = False
                    self._look_at(aor, again)
            if told is not None:
                after[watcher.instance] = told
            if not wanted.is_over:
                self._look_at(aor, now + watcher.expires - wall)
        if settled:
            self._subscriptions.expire(aor, self._horizon(wall))

    def _learn(
        self, aor: bytes, watchers: list[Binding], phones: frozenset[bytes], wall: int
    ) -> dict[bytes, Told]:
        """Update the indexes of a user's watchers and phones; return the states last sent."""
        old, new = self._watched.pop(aor, None) or Watched(), Watched()
        new.phones = phones
        new.watchers = [each.later.get(ACCOUNT) for each in watchers if each.is_live(wall)]
        if phones != old.phones:
            for phone in old.phones - phones:
                if self._users.get(phone) == aor:  # unless the phone now belongs to another user
                    del self._users[phone]
            self._users.update(dict.fromkeys(phones, aor))
        if new.watchers != old.watchers:
            self._lamps.update(new.watchers)
            self._lamps.subtract(old.watchers)
            for watcher in old.watchers:
                if not self._lamps[watcher]:
                    del self._lamps[watcher]
        if watchers:
            self._watched[aor] = new
        return old.told

    def _states(
        self, aor: bytes, places: dict[bytes, Target], with_presence: bool
    ) -> dict[bytes, str]:
        """Return a user's current state for each event package."""
        calls = self.calls.of(aor, places)
        first = calls[0] if calls else None
        return {
            DIALOG: dialog_of(first, b"sip:" + aor, self._shows_callers),
            PRESENCE: presence_of(list(places.values()), calls) if with_presence else "",
        }

    def _tell(self, aor: bytes, watcher: Binding, shown: str, wall_ms: int) -> bool:
        """Pass a NOTIFY to a worker if this node is responsible; return False if it must be
        retried.
        """
        if not self._acts(watcher):
            return True
        number = max(wall_ms // 100 - 10 * watcher.methods, 0) + 1
        watched = watcher.later.get(WATCHED, b"")
        if package_of(watcher) == PRESENCE:
            body = presence_document(watched, shown)
        else:
            body = document(watched, number, shown)
        left = max(watcher.expires - wall_ms // 1_000, 0)
        return self._send(Notice(aor, watcher, number, left, body))
