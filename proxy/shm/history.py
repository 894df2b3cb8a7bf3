"""The past of phones and calls, as events that are kept in a ring (event_ring.py).

Some are strung on a thread besides, by the second u32 of their prefix: how many eights of bytes
before them the event before is, 0: there is none. The newest of each thread stands in the header.
"""

from __future__ import annotations

from collections.abc import Iterator
from enum import IntEnum
from itertools import islice
from struct import Struct
from typing import Final, NamedTuple, Self

from proxy.errors import ShmError
from proxy.shm.event_file import EventFile, texts_in
from proxy.shm.event_ring import PREFIX, bucket_of, stem, without_port
from proxy.shm.layout import OWN_WORDS

FIXED: Final = Struct("<BBHHBxQIII8B")
TIMES_AT: Final = PREFIX + 20
UNTIL_AT: Final = PREFIX + 24
THREAD_AT: Final = 4
HEADS_AT: Final = OWN_WORDS + 24  # behind what the ring has there
LONGEST: Final = 120  # bytes of each text
LONGEST_NUMBER: Final = 15  # digits
DIGITS: Final = b"0123456789"
PART: Final = 8 << 20  # of the file, at a time
LOOKED_AT: Final = 16  # events of a phone that another may repeat
REPEATS_MS: Final = 4 * 3_600_000  # after the first; then the next one is told anew


class EventKind(IntEnum):
    """What has happened."""

    CALL = 1  # a call has ended, or was refused
    REGISTERED = 2
    MOVED = 3
    UNREGISTERED = 4
    EXPIRED = 5
    REFUSED = 6  # a registration was
    BANNED = 7  # an address that sent too much
    GATEWAY_DOWN = 8
    GATEWAY_UP = 9
    NODE_LOST = 10
    NODE_BACK = 11


class Thread(IntEnum):
    """What can be read without a name, the newest first."""

    NONE = 0
    FAILURES = 1
    GONE = 2  # phones that are registered no longer
    CARRIED = 3  # calls that a gateway has brought to somebody


NO_FAILURES: Final = frozenset((0, 200, 408, 486, 487, 600, 603))  # busy, given up, declined …
OWN_LIMITS: Final = (b"limit ", b"pipe ")  # … unless we have said so for want of room
TROUBLES: Final = {EventKind.REFUSED, EventKind.BANNED, EventKind.GATEWAY_DOWN, EventKind.NODE_LOST}


GONE: Final = {EventKind.EXPIRED, EventKind.UNREGISTERED}


class Event(NamedTuple):
    """One of them, and how often it has repeated itself since."""

    kind: int
    at_ms: int
    who: bytes  # user@domain: the phone, or who calls
    other: bytes = b""  # who is called
    source: bytes = b""  # the address, with its port
    call_id: bytes = b""
    refuser: bytes = b""  # in the words of proxy/dialog/rejection_sources.py
    phrase: bytes = b""  # of an answer, or a phone's User-Agent
    gateways: bytes = b""
    number: bytes = b""  # as it was sent
    code: int = 0
    duration_ms: int = 0  # of a call that was answered, or of a ban
    times: int = 1
    until_s: int = 0  # after the first, the last repetition
    node: int = 0
    account: bytes = b""  # of who calls, if `who` is another name of his
    transferred_by: bytes = b""  # who has asked for a call by a transfer

    def encode(self) -> bytes:
        """As it travels and is kept."""
        texts = [each[:LONGEST] for each in self[2:10]]
        duration_ms = min(self.duration_ms, 0xFFFF_FFFF)
        # behind the others, for versions before do not know them
        later = [self.account[:LONGEST], self.transferred_by[:LONGEST]]
        numbers = (self.kind, len(later[0]), self.code, self.node, len(later[1]), self.at_ms)
        fixed = FIXED.pack(*numbers, duration_ms, self.times, self.until_s, *map(len, texts))
        return b"".join([fixed, *texts, *later])

    @classmethod
    def decode(cls, body: bytes) -> Event:
        """What `encode` made; ShmError for anything else. What follows is a later version's."""
        if len(body) < FIXED.size:
            raise ShmError("an event is cut off")
        kind, account, code, node, by, at_ms, *numbers = FIXED.unpack_from(body)
        sizes = [*numbers[3:], account, by]
        *texts, account, by = texts_in(body, FIXED.size, sizes)
        return cls._make([kind, at_ms, *texts, code, *numbers[:3], node, account, by])

    @property
    def seconds(self) -> int:
        """How long it took, or takes."""
        return self.duration_ms // 1_000

    @property
    def last_ms(self) -> int:
        """When it has happened last."""
        return self.at_ms + self.until_s * 1_000

    @property
    def thread(self) -> Thread:
        """Which one it is on."""
        if self.kind in TROUBLES or self.code not in NO_FAILURES:
            return Thread.FAILURES
        if self.refuser.startswith(OWN_LIMITS):
            return Thread.FAILURES
        if self.gateways:
            return Thread.CARRIED
        return Thread.GONE if self.kind in GONE else Thread.NONE

    @property
    def caller(self) -> bytes:
        """Who calls, as a URI."""
        return b"sip:" + self.who

    @property
    def callee(self) -> bytes:
        """Who is called, as a URI."""
        return b"sip:" + self.other

    @property
    def names(self) -> tuple[bytes, bytes, bytes, bytes]:
        """What it is found by."""
        return stem(self.who), stem(self.other), without_port(self.source), stem(self.call_id)

    @property
    def found_by(self) -> tuple[bytes, bytes, bytes, bytes]:
        """The same where there is room for four: a user who has transferred a call, not his phone's
        address.
        """
        who, other, source, call = self.names
        by = stem(self.transferred_by) if b"@" in self.transferred_by else source
        return who, other, by, call

    def is_about(self, text: bytes) -> bool:
        """Whether somebody who asks for this means it."""
        users = (self.who, self.other, self.account, self.transferred_by)
        if text in (*users, self.source, self.call_id):
            return True
        return b"@" not in text and stem(text) in (*self.names, *map(stem, users[2:]))

    def is_known_as(self, before: Event) -> bool:
        """Whether it is that very event, told twice."""
        is_same = self[:4] == before[:4] and self.call_id == before.call_id
        if is_same and not self.call_id:  # several phones of a user may run out in one second
            is_same = self.names == before.names and self.phrase == before.phrase
        return is_same and self.kind != EventKind.REFUSED  # those may come at the same moment

    def repeats(self, before: Event) -> bool:
        """Whether it is the same thing again; no call that was answered is."""
        return (
            (self.kind, self.who, self.other) == (before.kind, before.who, before.other)
            and without_port(self.source) == without_port(before.source)
            and self.code == before.code != 200
            and (self.refuser, self.phrase) == (before.refuser, before.phrase)
            and 0 <= self.at_ms - before.at_ms < REPEATS_MS
        )


class History(EventFile):
    """What has happened, found by who took part."""

    def add(self, event: Event) -> bool:
        """Keep an event; False if it is one that is known, or counts as a repetition of one."""
        body = event.encode()
        if len(body) >= FIXED.size + LONGEST:  # a text may have been cut
            event = Event.decode(body)
        earlier = self.earlier(event)
        if earlier is None:
            buckets = [bucket_of(name) for name in event.found_by]
            self.ring.append(body, *buckets)
            if event.thread:
                self._string(self.ring.newest(buckets[0]), event.thread)
            return True
        position, before = earlier
        if not event.is_known_as(before):
            at, arena = self.ring.at(position), self.ring.arena
            last_ms = max(event.last_ms, before.last_ms)
            arena.put_u32(at + UNTIL_AT, (last_ms - before.at_ms) // 1_000)
            arena.put_u32(at + TIMES_AT, before.times + event.times)
        return False

    def _string(self, position: int, thread: Thread) -> None:
        """Put the event there on a thread; one whose writer dies before is not on it."""
        arena, head = self.ring.arena, HEADS_AT + 8 * thread
        before = arena.u64(head)
        if self.ring.has(before):
            arena.put_u32(self.ring.at(position) + THREAD_AT, (position - before) // 8)
        arena.put_u64(head, position)

    def latest(self, thread: Thread) -> Iterator[Event]:
        """The events of a thread, the newest first."""
        arena = self.ring.arena
        position = arena.u64(HEADS_AT + 8 * thread)
        while self.ring.has(position):
            step = arena.u32(self.ring.at(position) + THREAD_AT)
            body = self.ring.body(position)
            if not body:
                return
            yield Event.decode(body)
            if not step:
                return
            position -= 8 * step

    def earlier(self, event: Event) -> tuple[int, Event] | None:
        """The event that this one is, or repeats, and where it is."""
        chain = self.bodies(bucket_of(event.names[0]))
        for position, body in islice(chain, LOOKED_AT + 1):
            before = Event.decode(body)
            if event.is_known_as(before) or event.repeats(before):
                return position, before
        return None

    def take_over(self, before: Self) -> None:
        """Keep what another file has."""
        for event in before.events():
            self.add(event)

    def forget(self, before_ms: int, most: int) -> None:
        """Take out what is older than that, at most so many events at a time."""
        self.drop(lambda body: Event.decode(body).last_ms < before_ms, most)

    def find(self, text: bytes, most: int) -> list[Event]:
        """The last events of a phone, a number, an address or a Call-ID, the newest first."""
        found: list[Event] = []
        text = text[:LONGEST]
        for bucket in dict.fromkeys(map(bucket_of, (stem(text), without_port(text)))):
            found += islice(self._about(bucket, text), most)
        return sorted(found, key=lambda event: event.last_ms, reverse=True)[:most]

    def of_phone(self, who: bytes) -> Iterator[Event]:
        """The events of user@domain, the newest first."""
        return self._about(bucket_of(stem(who)), who)

    def _about(self, bucket: int, text: bytes) -> Iterator[Event]:
        has_domain = b"@" in text  # then it stands in the event as it is
        for _, body in self.bodies(bucket):
            if (not has_domain or text in body) and (event := Event.decode(body)).is_about(text):
                yield event

    def events(self) -> Iterator[Event]:
        """All of them, the oldest first."""
        position = self.ring.oldest()
        while position and (body := self.ring.body(position)):
            yield Event.decode(body)
            position = self.ring.after(position)

    def numbers(self, end: bytes) -> Iterator[bytes]:
        """The numbers at any domain that end in these digits, as user@domain.

        The file is searched as it lies there, as quickly as memory is read. What stands before a
        number may end in digits, too: so it is looked up.
        """
        ring, wanted = self.ring, end + b"@"
        runs = set()
        for offset in range(0, ring.size, PART):
            data = ring.arena.copy(ring.at(offset), min(PART + LONGEST, ring.size - offset))
            at = data.find(wanted)
            while at >= 0:
                runs.add(data[max(0, at - LONGEST_NUMBER) : at + len(end)])
                at = data.find(wanted, at + 1)
        digits = {run[len(run.rstrip(DIGITS)) :] for run in runs}
        for number in {run[at:] for run in digits for at in range(len(run) - len(end) + 1)}:
            for event in self.find(number, 1):
                users = (event.who, event.other, event.transferred_by)
                yield next((user for user in users if stem(user) == number), event.other)

    def reaches_back_to(self) -> int:
        """Milliseconds since 1970 of the oldest event; 0: there is none."""
        position = self.ring.oldest()
        body = self.ring.body(position) if position else b""
        return Event.decode(body).at_ms if body else 0
