"""The history of registrations and calls, stored as events (history_codec.py) in an `EventRing`."""

from __future__ import annotations

from collections.abc import Iterator
from enum import IntEnum
from itertools import islice
from struct import Struct
from typing import Final, NamedTuple, Self

from proxy.errors import ShmError
from proxy.limits.causes import remedy_for
from proxy.shm import history_codec
from proxy.shm.event_file import EventRingFile, split_text_fields
from proxy.shm.event_ring import EVENT_HEADER_BYTES, hash_search_term_to_bucket, normalize_search_term, strip_port
from proxy.shm.history_codec import (
    CATEGORY_LIST_HEADS_OFFSET,
    CAUSE_MARKER,
    EVENT_KIND_CALL,
    GATEWAY_CALLS_CATEGORY,
    PREVIOUS_EVENT_IN_CATEGORY_OFFSET,
    SUMMARY_MARKER,
    add_answered_call_to_history,
    append_and_index_history_event,
    append_cause,
    encode_event,
    encode_summary,
    find_similar_recent_events,
    is_answered_call,
)

_EVENT_STRUCT: Final = Struct("<BBHHBBQIII8B")
_EVENT_TIME_AND_REPEAT_SPAN_STRUCT: Final = Struct("<8xQ8xI")
_OCCURRENCE_COUNT_OFFSET: Final = EVENT_HEADER_BYTES + 20
_REPEAT_DURATION_OFFSET: Final = EVENT_HEADER_BYTES + 24
MAX_BYTES_PER_TEXT_FIELD: Final = history_codec.MAX_TEXT_BYTES
MAX_PHONE_NUMBER_DIGITS: Final = 15
_ASCII_DIGITS: Final = b"0123456789"
SCAN_CHUNK_BYTES: Final = 8 << 20  # bytes of the file searched at a time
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
    EXPIRED = 5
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
        return append_cause(event, self.cause) + encode_summary(self[19:23])

    @classmethod
    def decode(cls, body: bytes) -> HistoryEvent:
        """Parse a serialized event, ignoring fields from newer versions; ShmError if truncated."""
        if len(body) < _EVENT_STRUCT.size:
            raise ShmError("truncated event")
        kind, account, code, node, transferor, details, at_ms, *numbers = _EVENT_STRUCT.unpack_from(body)
        sizes = [*numbers[3:], account, transferor, details]
        *texts, account, transferor, details = split_text_fields(body, _EVENT_STRUCT.size, sizes)
        rest = body[_EVENT_STRUCT.size + sum(sizes) :]
        cause = rest.partition(CAUSE_MARKER)[2].partition(b"\0")[0]
        summary = (rest.partition(SUMMARY_MARKER)[2].partition(b"\0")[0] + b"\n\n\n").split(b"\n")[:4]
        fields = [kind, at_ms, *texts, code, *numbers[:3], node, account, transferor, details, cause, *summary]
        return cls._make([*fields, *[b""] * 6, False])

    @property
    def accounts(self) -> set[bytes]:
        """The local users to whom the event belongs."""
        if EventKind.REGISTERED <= self.kind <= EventKind.EXPIRED:
            return {self.user}
        return {self.caller_account, self.callee_account, *self.other_accounts.split(b"\n")} - {b""}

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
        if text in (*users, self.source, self.call_id):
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


class CallAndRegistrationHistory(EventRingFile):
    """The file of registration and call events, searchable by participant."""

    def add(self, event: HistoryEvent) -> bool:
        """Store an event in the history and return True if a new entry was written.

        Return False if the event was already stored, or if it only increased the repeat count of an
        earlier entry.
        """
        body = event.encode()
        if is_answered_call(body):
            return add_answered_call_to_history(self.ring_buffer, body)
        if len(body) >= _EVENT_STRUCT.size + MAX_BYTES_PER_TEXT_FIELD:  # a text field may have been truncated
            event = HistoryEvent.decode(body)
        match = self.find_event_to_merge_with(event)
        if match is None:
            append_and_index_history_event(self.ring_buffer, body, event.category)
            return True
        position, earlier = match
        if event.is_duplicate_of(earlier):
            return False
        offset, arena = self.ring_buffer.file_offset(position), self.ring_buffer.arena
        until_s = (max(event.last_occurrence_ms, earlier.last_occurrence_ms) - earlier.at_ms) // 1_000
        occurrences = earlier.occurrences + event.occurrences
        if event.should_overwrite_earlier_call_attempt(earlier):
            event = event._replace(at_ms=earlier.at_ms, repeat_span_s=until_s, occurrences=occurrences)
            append_and_index_history_event(self.ring_buffer, event.encode(), event.category)
            if self.ring_buffer.has_event(position):  # unless the new event has overwritten it
                arena.put_u32(offset + _OCCURRENCE_COUNT_OFFSET, 0)
            return True
        arena.put_u32(offset + _REPEAT_DURATION_OFFSET, until_s)
        arena.put_u32(offset + _OCCURRENCE_COUNT_OFFSET, occurrences)
        return False

    def newest_events_in_category(self, category: EventCategory, text: bytes = b"") -> Iterator[HistoryEvent]:
        """Yield the events of a category that contain `text` in any field, newest first."""
        arena = self.ring_buffer.arena
        position = arena.u64(CATEGORY_LIST_HEADS_OFFSET + 8 * category)
        while self.ring_buffer.has_event(position):
            distance = arena.u32(self.ring_buffer.file_offset(position) + PREVIOUS_EVENT_IN_CATEGORY_OFFSET)
            body = self.ring_buffer.read_event_body(position)
            if not body:
                return
            if text in body and (event := HistoryEvent.decode(body)).occurrences:
                yield event
            if not distance:
                return
            position -= 8 * distance

    def calls_to_gateway(self, name: bytes, max_events: int) -> Iterator[HistoryEvent]:
        """Yield the newest calls for which a gateway was tried: up to `max_events` failures, and as many others."""
        for category in (EventCategory.GATEWAY_CALLS, EventCategory.FAILURES):
            events = self.newest_events_in_category(category, name)
            calls = (each for each in events if each.kind == EventKind.CALL and name in each.gateways.split())
            yield from islice(calls, max_events)

    def find_event_to_merge_with(self, event: HistoryEvent) -> tuple[int, HistoryEvent] | None:
        """Find a recent stored event with which `event` can be merged.

        That is either the same event, reported twice, or an earlier event that `event` repeats.
        Return the stored event's position and the event itself, or None if there is none.
        """
        for position, body in find_similar_recent_events(
            self.ring_buffer, event.encode(), MAX_EVENTS_TO_CHECK_FOR_DUPLICATES + 1
        ):
            earlier = HistoryEvent.decode(body)
            if event.is_duplicate_of(earlier) or (earlier.occurrences and event.is_repeat_of(earlier)):
                return position, earlier
        return None

    def copy_events_from(self, old_history: Self) -> None:
        """Copy all events from the history file that this one replaces."""
        for event in old_history.events():
            self.add(event)

    def delete_older_than(self, before_ms: int, max_events: int) -> None:
        """Delete up to `max_events` events that last occurred before `before_ms`."""
        self.delete_oldest_events(lambda body: _last_occurrence_ms(body) < before_ms, max_events)

    def search(self, text: bytes, max_events: int) -> list[HistoryEvent]:
        """Return the latest events for a user, number, address or Call-ID, newest first."""
        events: list[HistoryEvent] = []
        text = text[:MAX_BYTES_PER_TEXT_FIELD]
        for bucket in dict.fromkeys(map(hash_search_term_to_bucket, (normalize_search_term(text), strip_port(text)))):
            events += islice(self._matching_events(bucket, text), max_events)
        return sorted(events, key=lambda event: event.last_occurrence_ms, reverse=True)[:max_events]

    def events_for_user(self, aor: bytes) -> Iterator[HistoryEvent]:
        """Yield the events of user@domain, newest first."""
        return self._matching_events(hash_search_term_to_bucket(normalize_search_term(aor)), aor)

    def _matching_events(self, bucket: int, text: bytes) -> Iterator[HistoryEvent]:
        has_domain = b"@" in text  # if so, it appears verbatim in the event
        for _, body in self.events_in_index_bucket(bucket):
            if has_domain and text not in body:
                continue
            event = HistoryEvent.decode(body)
            if event.occurrences and event.matches_search(text):
                yield event
            elif event.call_id == text:  # a replaced event is found only by its own Call-ID
                yield event._replace(occurrences=1)

    def events(self) -> Iterator[HistoryEvent]:
        """Yield all events, oldest first."""
        position = self.ring_buffer.oldest_position()
        while position and (body := self.ring_buffer.read_event_body(position)):
            if (event := HistoryEvent.decode(body)).occurrences:
                yield event
            position = self.ring_buffer.position_of_next_event(position)

    def phone_numbers_ending_with(self, suffix: bytes) -> Iterator[bytes]:
        """Yield user@domain for each phone number in the history that ends with `suffix`.

        For speed, the digits are searched for in the raw file, without decoding events. There, the
        unrelated bytes before a number may also look like digits. Each candidate is therefore
        verified by a normal lookup.
        """
        ring, needle = self.ring_buffer, suffix + b"@"
        digit_runs = set()
        for offset in range(0, ring.capacity_bytes, SCAN_CHUNK_BYTES):
            data = ring.arena.copy(
                ring.file_offset(offset), min(SCAN_CHUNK_BYTES + MAX_BYTES_PER_TEXT_FIELD, ring.capacity_bytes - offset)
            )
            position = data.find(needle)
            while position >= 0:
                digit_runs.add(data[max(0, position - MAX_PHONE_NUMBER_DIGITS) : position + len(suffix)])
                position = data.find(needle, position + 1)
        digits = {digit_run[len(digit_run.rstrip(_ASCII_DIGITS)) :] for digit_run in digit_runs}
        for number in {
            digit_run[position:] for digit_run in digits for position in range(len(digit_run) - len(suffix) + 1)
        }:
            for event in self.search(number, 1):
                users = (event.user, event.callee_aor, event.transferred_by)
                yield next((user for user in users if normalize_search_term(user) == number), event.callee_aor)

    def oldest_event_ms(self) -> int:
        """Return the time of the oldest event in Unix ms, or 0 if there is none."""
        position = self.ring_buffer.oldest_position()
        body = self.ring_buffer.read_event_body(position) if position else b""
        return HistoryEvent.decode(body).at_ms if body else 0
