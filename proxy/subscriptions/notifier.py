"""Who is told what, and when: lamps show the dialog table (RFC 6665, RFC 4235, RFC 3856).

Every notification is made anew from the calls that there are. It is remembered what each watcher
was told last, but only to spare it the same again; who forgets that, or doubts that it has arrived,
tells it once more. The CSeq, which is the version of the document as well, counts tenths of a
second since the subscription began, so it rises whichever process or node sends the next one.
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

PAUSE_S: Final = 1.0  # between two notifications to a watcher
ROUND_S: Final = 60.0  # in which everybody is looked at
AT_ONCE: Final = 2_000  # users in a turn
UNSURE_S: Final = 64.0  # one waits for the last one's answer, and is repeated for as long again
AGAIN_S: Final = 0.1  # where a worker's inbox was full
ASKED: Final = 200  # calls in a turn


class Told(NamedTuple):
    """What a watcher was told last."""

    at: float
    cseq: int  # of the SUBSCRIBE that this answers
    is_over: bool
    shown: str | None  # None: it may not have arrived

    def says(self, wanted: Told) -> bool:
        """Whether nothing in `wanted` is news. Nobody hears of calls after the end."""
        return self[1:3] == wanted[1:3] and (self.is_over or self.shown == wanted.shown)


class Watched:
    """A user whom somebody watches: what was found at the last look."""

    def __init__(self) -> None:
        self.told: dict[bytes, Told] = {}  # by the names of subscriptions
        self.phones: frozenset[bytes] = frozenset()  # as they are known in calls
        self.watchers: list[bytes | None] = []  # their accounts; None: an older version took it


class Notifier:
    """The watched users of one node.

    `acts` says whether this node tells a watcher (R13), `send` lets a worker do so, `ask` lets one
    find out whether a call is still up, and `horizon` says what of a record is too old to be kept.
    With `shows_callers` lamps also tell who is at the other side.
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
        self._users: dict[bytes, bytes] = {}  # by their telephones
        self._lamps: Counter[bytes | None] = Counter()  # of each watcher
        self._due: list[tuple[float, bytes]] = []
        self._due_at: dict[bytes, float] = {}
        self._unsure: list[bytes] = []  # calls that may be over

    def found(self, aor: bytes, now: float, wall: int) -> None:
        """Somebody watches this user, as has been read anew.

        Who has not subscribed just now was told something before, and has time.
        """
        is_new = any(each.modified >= wall - UNSURE_S for each in self._subscriptions.of(aor))
        spread = 0 if is_new or aor in self._watched else crc32(aor) % 1_000 / 1_000
        self.subscribed(aor, now + spread * ROUND_S)

    def subscribed(self, aor: bytes, now: float) -> None:
        """The watchers of a user have changed."""
        self._watched.setdefault(aor, Watched())
        self._look_at(aor, now)

    def registered(self, aor: bytes, now: float, wall: int) -> None:
        """A user has registered: perhaps another telephone than before, or none any more."""
        watched = self._watched.get(aor)
        if watched is not None and watched.phones != self.calls.places(aor, wall).keys():
            self._look_at(aor, now)

    def called(self, parties: Iterable[bytes], now: float) -> None:
        """Calls of these parties have changed."""
        for party in parties:
            aor = self._users.get(party, party)
            if aor in self._watched:
                self._look_at(aor, now)

    def greedy(self) -> list[bytes]:
        """Who has as many lamps as anybody may have."""
        return [who for who, lamps in self._lamps.items() if who and lamps >= bounds.WATCHED]

    def doubt(self, now: float, everything: bool) -> None:
        """What was told last may not have arrived: tell it again, and all else in time."""
        for aor, watched in self._watched.items():
            is_recent = any(told.at >= now - UNSURE_S for told in watched.told.values())
            if is_recent:
                self._look_at(aor, now)
            if is_recent or everything:
                for name, told in watched.told.items():
                    watched.told[name] = told._replace(shown=None)

    def question(self) -> None:
        """Nobody may have been there to hear how watched calls ended: have their sides asked."""
        watched = (
            key
            for key, parties in self.calls.live()
            if any(self._users.get(party, party) in self._watched for party in parties)
        )
        self._unsure = list(watched)

    def tick(self, now: float, wall_ms: int) -> None:
        """See to everybody whose turn it is."""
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
        """Tell the watchers of a user what they do not know."""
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
        """Note who watches a user, and the user's telephones; what the watchers were told."""
        old, new = self._watched.pop(aor, None) or Watched(), Watched()
        new.phones = phones
        new.watchers = [each.later.get(ACCOUNT) for each in watchers if each.is_live(wall)]
        if phones != old.phones:
            for phone in old.phones - phones:
                if self._users.get(phone) == aor:  # and not of who sits at it by now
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
        """What there is to say of a user, by event package."""
        calls = self.calls.of(aor, places)
        first = calls[0] if calls else None
        return {
            DIALOG: dialog_of(first, b"sip:" + aor, self._shows_callers),
            PRESENCE: presence_of(list(places.values()), calls) if with_presence else "",
        }

    def _tell(self, aor: bytes, watcher: Binding, shown: str, wall_ms: int) -> bool:
        """Let a worker tell one watcher, if that is for this node to do."""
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
