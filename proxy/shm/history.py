"""The history of registrations and calls, stored as events (history_codec.py) in an `EventLog`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from enum import IntEnum
from itertools import islice
from struct import Struct
from typing import Final, NamedTuple, Self

from proxy.errors import ShmError
from proxy.limits.causes import remedy_for
from proxy.shm import history_codec
from proxy.shm.event_file import MIN_FILE_BYTES, split_text_fields
from proxy.shm.event_log import EventLog, LogSegment
from proxy.shm.event_ring import normalize_search_term, strip_port
from proxy.shm.history_codec import (
    CAUSE_MARKER,
    EVENT_KIND_CALL,
    GATEWAY_CALLS_CATEGORY,
    MIN_INDEXED_DIGITS,
    SUMMARY_MARKER,
    add_answered_call_to_history,
    append_cause,
    decode_accounts,
    encode_accounts,
    encode_event,
    encode_summary,
    find_end_of_accounts,
    find_similar_recent_events,
    is_answered_call,
    list_index_keys,
    make_category_key,
    make_name_key,
    read_event_user,
)

_EVENT_STRUCT: Final = Struct("<BBHHBBQIII8B")
_EVENT_TIME_AND_REPEAT_SPAN_STRUCT: Final = Struct("<8xQ8xI")
_OCCURRENCE_COUNT_OFFSET: Final = 20
_REPEAT_DURATION_OFFSET: Final = 24
MAX_BYTES_PER_TEXT_FIELD: Final = history_codec.MAX_TEXT_BYTES
# A search examines at most this many events beyond those that it returns, because a busy number may share its key.
_MAX_SKIPPED_EVENTS: Final = 5_000
_MAX_EVENTS_PER_SUFFIX: Final = 1_000
_MAX_EVENTS_PER_CALL_KEY: Final = 1_000  # a search for "101" as a Call-ID also meets every event of that extension
_MAX_SCANNED_BYTES: Final = 64 << 20  # the newest part of the history, in which a few last digits are searched for
# recent events of a user that are checked for duplicates
MAX_EVENTS_TO_CHECK_FOR_DUPLICATES: Final = 16
_REPEAT_MERGE_WINDOW_MS: Final = 4 * 3_600_000  # repeats within this time are merged into one event
# A repeated call replaces the stored event, so that the event has the newest Call-ID. After this
# many repeats, calls that follow each other within _MAX_MS_BETWEEN_CALLS_IN_FLOOD only increase the
# count.
_MIN_REPEATS_FOR_CALL_FLOOD: Final = 10
_MAX_MS_BETWEEN_CALLS_IN_FLOOD: Final = 2_000


class EventKind(IntEnum):
    """The type of a history event."""

    CALL = EVENT_KIND_CALL  # a call ended or was rejected
    REGISTERED = history_codec.EVENT_KIND_REGISTERED
    MOVED = 3
    UNREGISTERED = 4
    EXPIRED = history_codec.EVENT_KIND_EXPIRED
    REFUSED = 6  # a registration was rejected
    BANNED = 7  # a source address exceeded the flood limit
    GATEWAY_DOWN = 8
    GATEWAY_UP = 9
    NODE_LOST = 10
    NODE_BACK = 11
    ABANDONED = 12  # a registration or call that ended at the digest challenge
    UNREADABLE = 13  # a failed handshake or a malformed request; `user` is the source address
    EMERGENCY_CALL = 14  # it has begun; this is only for the webhook and the policy, and `account` is the user's number
    SPENDING_ALERT = 15  # only for the webhook and the policy; `phrase` is the reason
    ERASURE = 16  # only for the timekeeper: `user` is an account whose events up to `at_ms` are erased


class EventCategory(IntEnum):
    """A group of history events, such as failures, that can be listed without a search term."""

    NONE = 0
    FAILURES = 1
    LOST_REGISTRATIONS = 2  # phones that are no longer registered
    GATEWAY_CALLS = GATEWAY_CALLS_CATEGORY  # calls routed through a gateway


# Statuses that do not count as failures, such as busy, cancelled and declined.
_NON_FAILURE_STATUS_CODES: Final = frozenset((0, 200, 408, 486, 487, 600, 603))
# Those statuses do count as failures if one of our own limits caused them.
_LIMIT_REJECTION_PREFIXES: Final = (b"limit ", b"pipe ")
_FAILURE_EVENT_KINDS: Final = {EventKind.REFUSED, EventKind.BANNED, EventKind.GATEWAY_DOWN, EventKind.NODE_LOST}


UNREGISTRATION_EVENT_KINDS: Final = {EventKind.EXPIRED, EventKind.UNREGISTERED}


class HistoryEvent(NamedTuple):
    """One entry in the history of registrations, calls and system events. Repeats of the same event
    share one entry, which counts them.
    """

    kind: int
    at_ms: int
    user: bytes  # user@domain of the phone or the caller
    callee_aor: bytes = b""  # the callee
    source: bytes = b""  # address and port
    call_id: bytes = b""
    rejected_by: bytes = b""  # source of the rejection, see proxy/dialog/billing/rejection_sources.py
    phrase: bytes = b""  # reason phrase, or the phone's User-Agent
    gateways: bytes = b""
    number: bytes = b""  # the number as it was sent
    code: int = 0
    duration_ms: int = 0  # duration of an answered call or a ban
    occurrences: int = 1  # 0 if a later repeat has replaced this event
    repeat_span_s: int = 0  # seconds from the first occurrence to the last
    node: int = 0
    account: bytes = b""  # the caller's account, if it differs from `user`
    transferred_by: bytes = b""  # the transferor, if a transfer created the call
    details: bytes = b""  # the Reason and Warning headers of a failure response, or the moves of a call's media
    cause: bytes = b""  # see proxy/limits/causes.py
    # The summary of a tracked call: the CDR fields of the same names, of which the last two are JSON.
    reason: bytes = b""
    hangup_reason: bytes = b""
    failed_attempts: bytes = b""
    media: bytes = b""
    # The local users of a call, as user@domain. None of them comes from a header that the sender can choose.
    caller_account: bytes = b""  # the user who has authenticated
    callee_account: bytes = b""  # the user whom the call was for; also the AoR of a failed REGISTER
    other_accounts: bytes = b""  # a line for each other user who was called, or who forwarded or transferred the call
    billed_to: bytes = b""  # the user who pays
    cost: bytes = b""  # as in the CDR
    forwards: bytes = b""  # JSON, as in the CDR
    is_withheld: bool = False  # only the caller's own tenant may see who has called

    def encode(self) -> bytes:
        """Serialize the event for storage and replication."""
        numbers = self.code, self.duration_ms, self.occurrences, self.repeat_span_s, self.node
        event = encode_event(self.kind, self.at_ms, self[2:10] + self[15:18], *numbers)
        accounts = [self.caller_account, self.billed_to, self.cost, self.callee_account, self.other_accounts]
        accounts += [self.forwards, b"1" if self.is_withheld else b""]
        event += encode_accounts(self.user, self.callee_aor, accounts)
        return append_cause(event, self.cause) + encode_summary(self[19:23])

    @classmethod
    def decode(cls, body: bytes) -> HistoryEvent:
        """Parse a serialized event, ignoring fields from newer versions; ShmError if truncated."""
        if len(body) < _EVENT_STRUCT.size:
            raise ShmError("truncated event")
        kind, account, code, node, transferor, details, at_ms, *numbers = _EVENT_STRUCT.unpack_from(body)
        sizes = [*numbers[3:], account, transferor, details]
        *texts, account, transferor, details = split_text_fields(body, _EVENT_STRUCT.size, sizes)
        caller, payer, cost, callee, others, forwards, withheld = decode_accounts(body)
        rest = body[find_end_of_accounts(body) :]
        cause = rest.partition(CAUSE_MARKER)[2].partition(b"\0")[0]
        summary = (rest.partition(SUMMARY_MARKER)[2].partition(b"\0")[0] + b"\n\n\n").split(b"\n")[:4]
        fields = [kind, at_ms, *texts, code, *numbers[:3], node, account, transferor, details, cause, *summary]
        return cls._make([*fields, caller, callee, others, payer, cost, forwards, bool(withheld)])

    @property
    def accounts(self) -> set[bytes]:
        """The local users to whom the event belongs."""
        if EventKind.REGISTERED <= self.kind <= EventKind.EXPIRED:
            return {self.user}
        return {self.caller_account, self.callee_account, *self.other_accounts.split(b"\n")} - {b""}

    def belongs_to(self, account: bytes) -> bool:
        """Return True if one of the event's accounts is user@domain, or is in the tenant @domain."""
        return any(_is_user_of(user, account) for user in self.accounts)

    def without_account(self, account: bytes) -> HistoryEvent | None:
        """Return what the other users of a call keep when user@domain or @domain is erased. None means nothing."""
        if all(_is_user_of(user, account) for user in self.accounts):
            return None
        others = [user for user in self.other_accounts.splitlines() if not _is_user_of(user, account)]
        event = self._replace(other_accounts=b"\n".join(others), media=b"", hangup_reason=b"", details=b"")
        if _is_user_of(self.caller_account or self.user, account):
            event = event._replace(user=b"", account=b"", caller_account=b"", source=b"", call_id=b"")
        if _is_user_of(self.callee_account or self.callee_aor, account):
            event = event._replace(callee_aor=b"", callee_account=b"")
        if (event.callee_aor, event.other_accounts) != (self.callee_aor, self.other_accounts):
            # A forward's target and a phone's address identify a person too.
            event = event._replace(forwards=b"", number=b"", failed_attempts=b"")
            event = event._replace(rejected_by=b"" if b":" in self.rejected_by else self.rejected_by)
        if account in event.forwards:  # the caller had forwarded the call as well
            event = event._replace(forwards=b"", number=b"")
        if _is_user_of(self.billed_to, account):
            event = event._replace(billed_to=b"", cost=b"")
        return event._replace(transferred_by=b"") if _is_user_of(self.transferred_by, account) else event

    @property
    def duration_s(self) -> int:
        """The duration of the call or ban in seconds."""
        return self.duration_ms // 1_000

    @property
    def last_occurrence_ms(self) -> int:
        """The time of the last occurrence, in wall-clock ms."""
        return self.at_ms + self.repeat_span_s * 1_000

    @property
    def category(self) -> EventCategory:
        """The `EventCategory` under which operators can list this event, such as failures or lost registrations."""
        if self.kind in _FAILURE_EVENT_KINDS or self.code not in _NON_FAILURE_STATUS_CODES:
            return EventCategory.FAILURES
        if self.rejected_by.startswith(_LIMIT_REJECTION_PREFIXES) or remedy_for(self.cause):
            return EventCategory.FAILURES
        if self.gateways:
            return EventCategory.GATEWAY_CALLS
        return EventCategory.LOST_REGISTRATIONS if self.kind in UNREGISTRATION_EVENT_KINDS else EventCategory.NONE

    @property
    def caller(self) -> bytes:
        """The caller as a SIP URI."""
        return b"sip:" + self.user

    @property
    def callee(self) -> bytes:
        """The callee as a SIP URI."""
        return b"sip:" + self.callee_aor

    @property
    def search_keys(self) -> tuple[bytes, bytes, bytes, bytes]:
        """The search keys of the event: user, other party, source host and Call-ID."""
        return (
            normalize_search_term(self.user),
            normalize_search_term(self.callee_aor),
            strip_port(self.source),
            normalize_search_term(self.call_id),
        )

    def matches_search(self, text: bytes) -> bool:
        """Return True if the event matches a search for this user, number, address or Call-ID."""
        users = (self.user, self.callee_aor, self.account, self.transferred_by)
        if text in (*users, self.source, self.call_id) or text in self.accounts:
            return True
        return b"@" not in text and normalize_search_term(text) in (
            *self.search_keys,
            *map(normalize_search_term, users[2:]),
        )

    def is_duplicate_of(self, earlier: HistoryEvent) -> bool:
        """Return True if `earlier` is the very same event, reported twice."""
        is_same = self[:4] == earlier[:4] and self.call_id == earlier.call_id
        if is_same and not self.call_id:  # several contacts of a user may expire in one second
            is_same = self.search_keys == earlier.search_keys and self.phrase == earlier.phrase
        return is_same and self.kind != EventKind.REFUSED  # rejections can be simultaneous

    def is_repeat_of(self, earlier: HistoryEvent) -> bool:
        """Return True if this event repeats the earlier event `earlier`, so both can be merged.

        A repeat has the same parties, source host and outcome, and occurs within
        `_REPEAT_MERGE_WINDOW_MS`. An answered call is never a repeat.
        """
        return (
            (self.kind, self.user, self.callee_aor) == (earlier.kind, earlier.user, earlier.callee_aor)
            and strip_port(self.source) == strip_port(earlier.source)
            and self.code == earlier.code != 200
            and (self.rejected_by, self.phrase) == (earlier.rejected_by, earlier.phrase)
            and (self.details, self.cause) == (earlier.details, earlier.cause)
            and (self.gateways, self.failed_attempts) == (earlier.gateways, earlier.failed_attempts)
            and self.hangup_reason == earlier.hangup_reason
            and self[23:] == earlier[23:]  # the accounts and the forwards
            and 0 <= self.at_ms - earlier.at_ms < _REPEAT_MERGE_WINDOW_MS
        )

    def should_overwrite_earlier_call_attempt(self, earlier_event: HistoryEvent) -> bool:
        """Return True if this event should overwrite `earlier_event`, a previous attempt at the same call.

        Overwriting keeps the Call-ID of the latest attempt in the history. Return False if this
        event has no Call-ID or the same one. Also return False during a flood of rapid attempts, so
        that only the repeat count of `earlier_event` is increased.
        """
        gap_ms = self.at_ms - earlier_event.last_occurrence_ms
        return self.call_id not in (b"", earlier_event.call_id) and gap_ms >= (
            0 if earlier_event.occurrences < _MIN_REPEATS_FOR_CALL_FLOOD else _MAX_MS_BETWEEN_CALLS_IN_FLOOD
        )


def _is_user_of(user: bytes, account: bytes) -> bool:
    return user.endswith(account) if account.startswith(b"@") else user == account


def unreadable_input_event(at_ms: int, source: bytes, cause: bytes, reason: str) -> HistoryEvent:
    """Return the event for a failed handshake or a malformed request from the address and port `source`."""
    return HistoryEvent(
        EventKind.UNREADABLE, at_ms, strip_port(source), source=source, phrase=reason.encode(), cause=cause
    )


def _last_occurrence_ms(body: bytes) -> int:
    """Return the wall-clock time in ms at which an encoded history event last occurred."""
    at_ms, until_s = _EVENT_TIME_AND_REPEAT_SPAN_STRUCT.unpack_from(
        body.ljust(_EVENT_TIME_AND_REPEAT_SPAN_STRUCT.size, b"\0")
    )
    return int(at_ms + until_s * 1_000)


def _decode_events(entries: Iterable[tuple[int, bytes]]) -> Iterator[tuple[int, HistoryEvent]]:
    """Yield the position and the event of each entry of the log, except those that are erased or damaged."""
    for position, body in entries:
        try:
            event = HistoryEvent.decode(body)
        except ShmError:
            continue
        if event.kind:
            yield position, event


class CallAndRegistrationHistory:
    """The registration and call events, searchable by participant and by account."""

    def __init__(self, log: EventLog) -> None:
        self.log = log

    @classmethod
    def create(cls, path: str | None, size: int) -> Self:
        """Create a history of one segment, which does not grow. It is in anonymous memory if `path` is None."""
        return cls(EventLog([LogSegment.create(path, max(size, MIN_FILE_BYTES), 1)]))

    def close(self) -> None:
        """Unmap the history."""
        self.log.close()

    # -- writing ----------------------------------------------------------------------------------

    def add(self, event: HistoryEvent) -> bool:
        """Store an event in the history and return True if a new entry was written.

        Return False if the event was already stored, or if it only increased the repeat count of an
        earlier entry.
        """
        body = event.encode()
        if is_answered_call(body):
            return add_answered_call_to_history(self.log, body)
        if len(body) >= _EVENT_STRUCT.size + MAX_BYTES_PER_TEXT_FIELD:  # a text field may have been truncated
            event = HistoryEvent.decode(body)
        match = self.find_event_to_merge_with(event, body)
        if match is None:
            return self.log.append(body, list_index_keys(body, event.category))
        position, earlier = match
        if event.is_duplicate_of(earlier):
            return False
        until_s = (max(event.last_occurrence_ms, earlier.last_occurrence_ms) - earlier.at_ms) // 1_000
        occurrences = earlier.occurrences + event.occurrences
        if event.should_overwrite_earlier_call_attempt(earlier) and self.append(
            event._replace(at_ms=earlier.at_ms, repeat_span_s=until_s, occurrences=occurrences)
        ):
            self.log.put_u32(position, _OCCURRENCE_COUNT_OFFSET, 0)
            return True
        self.log.put_u32(position, _REPEAT_DURATION_OFFSET, until_s)
        self.log.put_u32(position, _OCCURRENCE_COUNT_OFFSET, occurrences)
        return False

    def append(self, event: HistoryEvent) -> bool:
        """Store an event without merging it. Return False if there is no room."""
        body = event.encode()
        return self.log.append(body, list_index_keys(body, event.category))

    def find_event_to_merge_with(self, event: HistoryEvent, body: bytes = b"") -> tuple[int, HistoryEvent] | None:
        """Find a recent stored event with which `event` can be merged. `body` is its encoding, if that is at hand.

        That is either the same event, reported twice, or an earlier event that `event` repeats.
        Return the stored event's position and the event itself, or None if there is none.
        """
        similar = find_similar_recent_events(self.log, body or event.encode(), MAX_EVENTS_TO_CHECK_FOR_DUPLICATES + 1)
        for position, earlier in _decode_events(similar):
            if event.is_duplicate_of(earlier) or (earlier.occurrences and event.is_repeat_of(earlier)):
                return position, earlier
        return None

    def delete_older_than(self, before_ms: int, max_events: int) -> None:
        """Delete up to `max_events` events that last occurred before `before_ms`."""
        self.log.erase_oldest(lambda body: _last_occurrence_ms(body) < before_ms, max_events)

    def erase(self, account: bytes, before_ms: int) -> Iterator[HistoryEvent]:
        """Overwrite the events of user@domain or @domain that began up to `before_ms`, and yield each as it was.

        For a user, this includes the events that merely name it, such as a call with a wrong password.
        """
        keys = [account] if account.startswith(b"@") else [account, make_name_key(account)]
        for key in keys:
            for position, event in _decode_events(self.log.find(key, account)):
                names = (event.user, event.callee_aor, event.transferred_by)
                if event.at_ms <= before_ms and (event.belongs_to(account) or account in names):
                    yield event  # first, so that a crash cannot leave messages whose Call-ID is lost
                    self._overwrite(position, event.without_account(account), account)

    def _overwrite(self, position: int, event: HistoryEvent | None, account: bytes) -> None:
        if event is None:
            self.log.replace(position, b"", [])
            return
        # A sender can name the account in From or To of another user's call.
        user, callee = (b"" if name == account else name for name in (event.user, event.callee_aor))
        body = event._replace(user=user, callee_aor=callee).encode()
        self.log.replace(position, body, list_index_keys(body, event.category))

    # -- reading ----------------------------------------------------------------------------------

    def events_of_account(self, account: bytes, since_ms: int, before: int) -> Iterator[tuple[int, HistoryEvent]]:
        """Yield the position and event of what user@domain or @domain has had since a Unix time, newest first.

        With `before`, start after the event at that position.
        """
        skipped = 0
        for position, event in _decode_events(self.log.find(account, b"", before)):
            if event.occurrences and event.last_occurrence_ms >= since_ms and event.belongs_to(account):
                skipped = 0
                last = event._replace(at_ms=event.last_occurrence_ms, occurrences=1, repeat_span_s=0)
                yield position, event if event.at_ms >= since_ms else last
            elif (skipped := skipped + 1) > _MAX_SKIPPED_EVENTS:
                return

    def events_of_call(self, call_id: bytes) -> Iterator[HistoryEvent]:
        """Yield the events with a Call-ID, newest first, also those that a repeat has replaced."""
        call_id = call_id[:MAX_BYTES_PER_TEXT_FIELD]
        events = islice(self._find_events(make_name_key(call_id), call_id), _MAX_EVENTS_PER_CALL_KEY if call_id else 0)
        return (each._replace(occurrences=each.occurrences or 1) for each in events if each.call_id == call_id)

    def newest_events_in_category(self, category: EventCategory, gateway: bytes = b"") -> Iterator[HistoryEvent]:
        """Yield the events of a category, or those among them for which a gateway was tried, newest first."""
        events = self._find_events(make_category_key(category, gateway), gateway)
        return (event for event in events if event.occurrences and event.category == category)

    def registration_events(
        self, category: EventCategory, is_wanted: Callable[[bytes], bool], max_examined: int
    ) -> Iterator[HistoryEvent]:
        """Yield those of a category's newest events that are no calls, and whose `user` is wanted."""
        entries = islice(self.log.find(make_category_key(category, b"")), max_examined)
        wanted = (
            (position, body)
            for position, body in entries
            if len(body) >= _EVENT_STRUCT.size and body[0] != EVENT_KIND_CALL and is_wanted(read_event_user(body))
        )
        return (event for _, event in _decode_events(wanted) if event.occurrences)

    def calls_to_gateway(self, name: bytes, max_events: int) -> Iterator[HistoryEvent]:
        """Yield the newest calls for which a gateway was tried: up to `max_events` failures, and as many others."""
        for category in (EventCategory.GATEWAY_CALLS, EventCategory.FAILURES):
            events = self.newest_events_in_category(category, name)
            calls = (each for each in events if each.kind == EventKind.CALL and name in each.gateways.split())
            yield from islice(calls, max_events)

    def search(self, text: bytes, max_events: int) -> list[HistoryEvent]:
        """Return the latest events for a user, number, address or Call-ID, newest first."""
        text = text[:MAX_BYTES_PER_TEXT_FIELD]
        keys = {make_name_key(text), text if b"@" in text else strip_port(text)}
        events = {each: None for key in sorted(keys) for each in islice(self._match(key, text), max_events)}
        return sorted(events, key=lambda event: event.last_occurrence_ms, reverse=True)[:max_events]

    def events_for_user(self, aor: bytes) -> Iterator[HistoryEvent]:
        """Yield the events of user@domain, newest first. The key of its name has every tenant's with that extension."""
        return (event for _, event in self.events_of_account(aor, 0, 0))

    def _match(self, key: bytes, text: bytes) -> Iterator[HistoryEvent]:
        skipped = 0
        # These appear verbatim in a matching event.
        needle = text if b"@" in text or text.isdigit() else b""
        for event in self._find_events(key, needle):
            if event.occurrences and event.matches_search(text):
                yield event
            elif event.call_id == text:  # a replaced event is found only by its own Call-ID
                yield event._replace(occurrences=1)
            elif (skipped := skipped + 1) > _MAX_SKIPPED_EVENTS:
                return

    def _find_events(self, key: bytes, text: bytes) -> Iterator[HistoryEvent]:
        return (event for _, event in _decode_events(self.log.find(key, text)))

    def events(self) -> Iterator[HistoryEvent]:
        """Yield all events, oldest first."""
        return (event for _, event in _decode_events(self.log.scan()) if event.occurrences)

    def phone_numbers_ending_with(self, suffix: bytes) -> Iterator[bytes]:
        """Yield user@domain for each phone number in the history that ends with `suffix`.

        A suffix that is too short for the index is searched for only in the newest events.
        """
        if len(suffix) >= MIN_INDEXED_DIGITS:
            entries = self.log.find(make_name_key(suffix), suffix)
        else:
            entries = EventLog(self._list_newest_segments()).scan(suffix + b"@")
        names: dict[bytes, bytes] = {}
        for _, event in islice(_decode_events(entries), _MAX_EVENTS_PER_SUFFIX):
            for user in (event.user, event.callee_aor, event.transferred_by):
                if (number := normalize_search_term(user)).isdigit() and number.endswith(suffix):
                    names.setdefault(number, user)
        return iter(names.values())

    def _list_newest_segments(self) -> list[LogSegment]:
        segments: list[LogSegment] = []
        for segment in reversed(self.log.segments):
            if sum(each.arena.size for each in segments[:-1]) < _MAX_SCANNED_BYTES:  # the newest may be nearly empty
                segments.insert(0, segment)
        return segments

    def oldest_event_ms(self) -> int:
        """Return the time of the oldest event in Unix ms, or 0 if there is none."""
        return next((event.at_ms for _, event in _decode_events(self.log.scan())), 0)

    @property
    def is_full(self) -> bool:
        """True if the history last made room by deleting events that had not expired."""
        return bool(self.log.segments) and self.log.segments[-1].has_displaced
