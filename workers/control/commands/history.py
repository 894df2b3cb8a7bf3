"""Commands that show the event history of a phone or call and the state of all phones."""

from __future__ import annotations

import heapq
import re
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice
from typing import Any, Final

import orjson

from proxy.constants import SIP_PORT
from proxy.dialog.billing.rejection_sources import REJECTED_BY_AUTHENTICATION, REJECTED_NO_REGISTERED_PHONE
from proxy.limits import causes
from proxy.numbers.home import Home
from proxy.numbers.parsing import parse_number
from proxy.registrar.binding import Binding
from proxy.registrar.domains import is_ip_address
from proxy.registrar.layout import PUSH_TOKEN_FIELD, REGISTERED_SINCE_FIELD
from proxy.registrar.reachable_users import is_flow_open, split_by_reachability
from proxy.registrar.record import binding_count, count_bindings_without_tombstones
from proxy.shm.batch_scan import iter_batches
from proxy.shm.event_ring import normalize_search_term
from proxy.shm.flows import FlowTables
from proxy.shm.history import (
    MAX_EVENTS_TO_CHECK_FOR_DUPLICATES,
    UNREGISTRATION_EVENT_KINDS,
    CallAndRegistrationHistory,
    EventCategory,
    EventKind,
    HistoryEvent,
)
from proxy.sip.uri import parse_uri
from workers.control.activity.account_search import find_owners, list_local_domains
from workers.control.activity.events import make_account_key
from workers.control.commands.command import (
    INVALID_PARAMS,
    NOT_FOUND,
    RECORDS_PER_TABLE_SCAN_BATCH,
    CommandError,
    bytes_to_json_safe_str,
)
from workers.control.commands.declaration import Scope, command
from workers.control.commands.gateways import GatewayTableCommands
from workers.control.commands.location import decode_bindings_without_tombstones
from workers.control.event_text import (
    PLAIN_TEXT_FORMATTER,
    HistoryEventFormatter,
    format_clock_time,
    format_event_sentence,
)
from workers.control.number_matching import (
    MIN_DIGITS_FOR_SUFFIX_MATCH,
    is_spaced_term,
    list_dialled_forms,
    list_other_notations,
    matches_phone_number,
    normalize_phone_number,
)
from workers.runtime.child import ChildProcessContext
from workers.runtime.history_erasure import erase_account
from workers.runtime.phone_states import (
    PHONE_STATE_OFFLINE,
    PHONE_STATE_ORDER,
    PHONE_STATE_PUSH_ONLY,
    PHONE_STATE_REACHABLE,
    PHONE_STATE_REJECTED,
    PHONE_STATE_WRONG_PASSWORD,
)
from workers.system.clocks import wall_ms
from workers.tables.history_files import open_history
from workers.tables.runtime_dir import RELEASED_HISTORY_FILE

MAX_LISTED_EVENTS: Final = 1_000
_ACCOUNT_PATTERN: Final = re.compile(r"(?:\S{1,64}@)?[\w.:\[\]-]{1,64}")
_DEFAULT_EVENT_COUNT: Final = 50
# how many recent events are scanned for phones that are not registered
_MAX_EVENTS_SCANNED_FOR_PHONE_LIST: Final = 20_000
# The names under which `history` shows these fields of a `HistoryEvent`.
OUTPUT_NAME_BY_EVENT_FIELD: Final = {
    "user": "who",
    "callee_aor": "other",
    "rejected_by": "refuser",
    "occurrences": "times",
    "repeat_span_s": "until_s",
}


class HistoryCommands(GatewayTableCommands):
    """Management commands that show the event history of phones and calls.

    Another of the server's processes, `timekeeper`, writes the history.
    """

    @command(
        changes=False,
        parameters={
            "about": "An AoR, an extension, a number, an IP address, a Call-ID, a gateway or a node.",
            "count": "The maximum number of events, up to 1,000.",
            "full": "Also return the fields of each event, for programs.",
        },
        fields={
            "time": "When the event last happened, as local time.",
            "event": "The event, in one sentence.",
            "cause": "The cause of a failure, as in the log, CDRs and metrics; see docs/trouble.md.",
            "remedies": "The likely remedy for each cause that is listed.",
            "begins": "The time of the oldest event in the history.",
            "perhaps": "The AoRs and numbers that match, if there are several.",
            "kind": "With full: the type of the event.",
            "at_ms": "With full: when it first happened, as a Unix time in milliseconds.",
            "times": "With full: how often it happened.",
            "until_s": "With full: the seconds from the first time to the last.",
            "who": "With full: the user, or the caller.",
            "other": "With full: the callee.",
            "account": "With full: the authenticated caller, if that is not the same as who.",
            "source": "With full: the source address.",
            "call_id": "With full: the Call-ID.",
            "code": "With full: the status code.",
            "phrase": "With full: the reason phrase, or a phone's User-Agent.",
            "refuser": "With full: the source of a rejection, as refused_by in CDRs.",
            "details": "With full: the Reason and Warning headers of a failure response.",
            "reason": "With full: why the call ended, as in CDRs.",
            "hangup_reason": "With full: the Reason header of the BYE or CANCEL.",
            "failed_attempts": "With full: the branches that failed, as in CDRs.",
            "media": "With full: the call quality, as in CDRs.",
            "gateways": "With full: the gateways that were tried.",
            "number": "With full: the number as it was sent on.",
            "duration_ms": "With full: the duration of a call or a ban.",
            "transferred_by": "With full: the transferor.",
            "node": "With full: the node.",
            "caller_account": "With full: the local user who has called.",
            "callee_account": "With full: the local user whom the call was for.",
            "other_accounts": "With full: the other local users who were called, or forwarded or transferred the call.",
            "billed_to": "With full: the user who pays.",
            "cost": "With full: the cost, as in CDRs.",
            "forwards": "With full: the forwards, as in CDRs.",
            "is_withheld": "With full: whether the caller has withheld its number.",
        },
    )
    def history(self, about: str, count: int = _DEFAULT_EVENT_COUNT, full: bool = False) -> dict[str, Any]:
        """Show the recent events of an AoR, number, IP address, Call-ID, gateway or node."""
        history, events = self._open_history(), []
        if count != _DEFAULT_EVENT_COUNT and self._is_part_of_term(about, count):
            about, count = f"{about} {count}", _DEFAULT_EVENT_COUNT
        names = self.resolve_search_term(about)
        search_key = names[0] if len(names) == 1 else about.strip().encode()
        remedies = {}
        for event, term in self.find_events(history, search_key, max(1, min(count, MAX_LISTED_EVENTS))).items():
            row = {
                "time": _format_timestamp_ms(event.last_occurrence_ms),
                "event": describe_history_event(history, event, term),
                "cause": bytes_to_json_safe_str(event.cause),
            }
            if remedy := causes.remedy_for(event.cause):
                remedies[row["cause"]] = remedy
            events.append(row | _event_fields(event) if full else row)
        oldest_ms = history.oldest_event_ms()
        result: dict[str, Any] = {"events": events, "begins": _format_timestamp_ms(oldest_ms) if oldest_ms else None}
        if remedies:
            result["remedies"] = remedies
        if len(names) > 1:
            result["perhaps"] = [bytes_to_json_safe_str(name) for name in names]
        return result

    @command(
        changes=True,
        scope=Scope.EVERY_NODE,
        is_for_support=True,
        lasts_per=("account",),
        parameters={
            "account": "A user as user@domain, or a tenant's domain.",
            "before_ms": "Erase only what began up to this Unix time in milliseconds; by default now.",
        },
        fields={"events": "The number of events that this node has overwritten."},
    )
    def history_erase(self, account: str, before_ms: int = 0) -> dict[str, int]:
        """Overwrite an account's events and stored SIP messages. Other users keep their calls with it, unnamed."""
        if not _ACCOUNT_PATTERN.fullmatch(account := account.removeprefix("sip:")) or before_ms < 0:
            raise CommandError(INVALID_PARAMS, "Invalid params: expected user@domain or a domain, and a Unix time")
        context, key = self._process_context, make_account_key(account)
        before_ms = min(before_ms, wall_ms()) or wall_ms()
        (context.config.node.runtime_dir / RELEASED_HISTORY_FILE).unlink(missing_ok=True)
        count = sum(erase_account(context, each, before_ms) for each in (key, *list_other_notations(key)))
        if context.config.control.history_hours:
            context.log.add_to_event_history(HistoryEvent(EventKind.ERASURE, before_ms, key))
        return {"events": count}

    def _is_part_of_term(self, about: str, count: int) -> bool:
        """Return True if what looks like a count is the end of an unquoted search term, as in `030 555100`."""
        if not is_spaced_term([about, str(count)]):
            return False
        history = self.open_event_history()

        def has_events(term: str) -> bool:
            return any(history.search(name, 1) for name in self.resolve_search_term(term))

        return has_events(f"{about} {count}") and (count > MAX_LISTED_EVENTS or not has_events(about))

    @command(
        changes=False,
        parameters={"about": "List only the AoRs that contain this text.", "count": "The maximum number of phones."},
        fields={
            "rejected": "The number of phones whose registration failed for a cause other than a wrong password.",
            "there": "The number of phones that are registered and reachable.",
            "asleep": "The number of phones that only a push notification can reach.",
            "gone": "The number of phones that are unreachable or no longer registered.",
            "wrong password": "The number of phones whose last REGISTER had a wrong password.",
            "phone": "The address of record.",
            "state": "One of those five states.",
            "since": "Since when it has been in that state.",
            "since_time": "That time as a Unix time.",
            "from": "Its source address.",
            "agent": "Its User-Agent.",
        },
    )
    def phone_list(self, about: str = "", count: int = 200) -> dict[str, Any]:
        """List phones by state: "wrong password", "rejected" (for another cause), "gone" (unreachable or
        unregistered), "asleep" (reachable by push) or "there" (online). `about` filters by part of the AoR.
        """
        aor_filter, location = about.strip().lower().encode(), self._process_context.tables.location
        online: list[bytes] = []
        rows: list[dict[str, Any]] = []
        for records in iter_batches(location.scan, RECORDS_PER_TABLE_SCAN_BATCH):
            matching = [record for record in records if aor_filter in record[0].lower()] if aor_filter else records
            aors, others = split_by_reachability(matching, self._flow_tables)
            online += aors
            rows += self._format_phones(others)
            self._process_context.heartbeat()
        rows += self._unregistered_phones(aor_filter, set(online))
        counts = {state: sum(row["state"] == state for row in rows) for state in PHONE_STATE_ORDER}
        counts[PHONE_STATE_REACHABLE] += len(online)
        rows += self._format_phones((aor, location.read(aor) or b"") for aor in heapq.nsmallest(max(1, count), online))
        rows.sort(key=lambda row: (PHONE_STATE_ORDER.index(row["state"]), row["phone"]))
        return {**counts, "Phones": rows[: max(1, count)]}

    @property
    def _flow_tables(self) -> FlowTables | None:
        streams = self._process_context.stream_tables
        return None if streams is None else streams.flow_tables

    def _format_phones(self, records: Iterable[tuple[bytes, bytes]]) -> list[dict[str, Any]]:
        decoded = ((aor, decode_bindings_without_tombstones(record)) for aor, record in records)
        return [self._format_phone(aor, bindings) for aor, bindings in decoded if bindings]

    def _format_phone(self, key: bytes, bindings: list[Binding]) -> dict[str, Any]:
        """Format a registered AoR as a row of `phone_list`.

        If the AoR has several contacts, the row shows the one in the best state: online, then
        reachable by push, then unreachable.
        """
        states = [(find_binding_state(self._process_context, item), item) for item in bindings]
        state, binding = max(states, key=lambda item: PHONE_STATE_ORDER.index(item[0]))
        registered_since = int(binding.optional_fields.get(REGISTERED_SINCE_FIELD, b"0")) or binding.modified_at
        source = binding.received or binding.contact.partition(b":")[2].rpartition(b"@")[2]
        return {
            "phone": bytes_to_json_safe_str(key),
            "state": state,
            "since": format_clock_time(registered_since),
            "since_time": registered_since,
            "from": bytes_to_json_safe_str(source.partition(b";")[0]),
            "agent": bytes_to_json_safe_str(binding.user_agent),
        }

    def _unregistered_phones(self, aor_filter: bytes, online: set[bytes]) -> Iterator[dict[str, Any]]:
        """Yield a `phone_list` row for each AoR with this text that is in the event history but is not registered.

        A row describes the AoR's most recent loss of registration or failed attempt.
        """
        history, last_event_by_aor = self.open_event_history(), dict[bytes, HistoryEvent]()
        location = self._process_context.tables.location

        def is_wanted(aor: bytes) -> bool:
            if aor in online or aor_filter not in aor.lower():
                return False
            record = location.read(aor)
            return record is None or count_bindings_without_tombstones(record, max(binding_count(record), 0)) == 0

        for category in (EventCategory.LOST_REGISTRATIONS, EventCategory.FAILURES):
            for event in history.registration_events(category, is_wanted, _MAX_EVENTS_SCANNED_FOR_PHONE_LIST):
                previous = last_event_by_aor.get(event.user)
                if _phone_state_after(event) and (
                    not previous or previous.last_occurrence_ms < event.last_occurrence_ms
                ):
                    last_event_by_aor[event.user] = event
        for aor, event in last_event_by_aor.items():
            yield {
                "phone": bytes_to_json_safe_str(aor),
                "state": _phone_state_after(event),
                "since": format_clock_time(event.last_occurrence_ms // 1_000),
                "since_time": event.last_occurrence_ms // 1_000,
                "from": bytes_to_json_safe_str(event.source),
                "agent": bytes_to_json_safe_str(event.phrase) if event.kind in UNREGISTRATION_EVENT_KINDS else "",
            }

    def find_events(self, history: CallAndRegistrationHistory, term: bytes, count: int) -> dict[HistoryEvent, bytes]:
        """Return the newest events for a search term, each with the notation of the term that it has.

        A gateway's include the calls to it and from its address.
        """
        found = {event: each for each in (*list_dialled_forms(term), term) for event in history.search(each, count)}
        found |= dict.fromkeys(self._find_unverified_events(history, term, count), term)
        if (gateway := self.find_gateway(bytes_to_json_safe_str(term))) is not None:
            uri = parse_uri(gateway.uri.encode())
            found |= dict.fromkeys(history.calls_to_gateway(term, count), term)
            found |= dict.fromkeys(history.search(b"%b:%d" % (uri.host, uri.port or SIP_PORT), count), term)
        return dict(sorted(found.items(), key=lambda item: -item[0].last_occurrence_ms)[:count])

    def _find_unverified_events(
        self, history: CallAndRegistrationHistory, aor: bytes, count: int
    ) -> list[HistoryEvent]:
        """Return the events without an account that have a user's name, as from a phone with a wrong domain."""
        if b"@" not in aor or not find_owners(self._process_context, bytes_to_json_safe_str(aor)):
            return []
        name = normalize_search_term(aor)
        local_domains = {domain.encode() for domain in list_local_domains(self._process_context)}
        return [
            event
            for event in history.search(name, count)
            if not event.accounts
            and normalize_search_term(event.user) == name
            and ((host := event.user.rpartition(b"@")[2]) not in local_domains or is_ip_address(host))
        ]

    def resolve_search_term(self, search_term: str) -> list[bytes]:
        """Return the AoRs and phone numbers that match an operator's search term; there may be none or several."""
        history, text = self.open_event_history(), search_term.strip()
        if self.find_gateway(text):
            return [text.encode()]
        if owners := find_owners(self._process_context, text):
            return [owner.encode() for owner in owners]
        home = Home(self._process_context.config.service.country)
        digits = normalize_phone_number(text, home)
        if not digits or (history.search(text.encode(), 1) and text[0] != "0"):
            return [text.encode()] if text else []
        # With the service, only users register, and `find_owners` has looked for one with a whole number.
        is_whole_number = home.country and (number := parse_number(text, home)) is not None and number.is_valid
        registrations = () if is_whole_number else self._registrations_matching(digits)
        names = [key for key, payload in registrations if decode_bindings_without_tombstones(payload)]
        names += [
            item
            for item in history.phone_numbers_ending_with(digits[-MIN_DIGITS_FOR_SUFFIX_MATCH:].encode())
            if matches_phone_number(item, digits)
        ]
        names = _select_best_matches(names, digits)
        return [text.encode()] if len(names) != 1 and history.search(text.encode(), 1) else names

    def _registrations_matching(self, digits: str) -> Iterator[tuple[bytes, bytes]]:
        suffix = digits[-MIN_DIGITS_FOR_SUFFIX_MATCH:].encode()
        for records in iter_batches(self._process_context.tables.location.scan, RECORDS_PER_TABLE_SCAN_BATCH):
            yield from [row for row in records if suffix in row[0] and matches_phone_number(row[0], digits)]
            self._process_context.heartbeat()

    def open_event_history(self) -> CallAndRegistrationHistory:
        """Open the event history, which is empty if it is disabled."""
        return open_history(self._process_context.config)

    def _open_history(self) -> CallAndRegistrationHistory:
        """Open the event history. Raise CommandError if it is disabled."""
        if self._process_context.config.control.history_hours == 0:
            raise CommandError(NOT_FOUND, "The history is disabled: [control] history_hours is 0")
        return self.open_event_history()


def find_binding_state(process_context: ChildProcessContext, binding: Binding) -> str:
    """Return whether a contact is online, reachable by push or offline, as one of the `PHONE_STATE` constants."""
    streams = process_context.stream_tables
    if is_flow_open(binding.received, None if streams is None else streams.flow_tables) and not binding.is_unresponsive:
        return PHONE_STATE_REACHABLE
    return PHONE_STATE_PUSH_ONLY if PUSH_TOKEN_FIELD in binding.optional_fields else PHONE_STATE_OFFLINE


def _select_best_matches(names: list[bytes], digits: str) -> list[bytes]:
    """Return one name per number. If some have all the digits of a search, leave out those with only the last ones."""
    name_by_number = {normalize_search_term(name): name for name in names}
    dialled_forms = {form for name in names for form in list_dialled_forms(name)}
    numbers = [number for number in name_by_number if number not in dialled_forms]
    complete = [number for number in numbers if number.endswith(digits.encode())]
    return [name_by_number[number] for number in complete or numbers]


def _phone_state_after(event: HistoryEvent) -> str:
    """Return the state in which an event leaves an unregistered phone, or "" if it is not about a registration."""
    if event.kind in UNREGISTRATION_EVENT_KINDS:
        return PHONE_STATE_OFFLINE
    if event.kind not in (EventKind.REFUSED, EventKind.ABANDONED) or event.call_id:
        return ""
    if event.rejected_by == REJECTED_BY_AUTHENTICATION and event.cause in (b"", causes.WRONG_PASSWORD):
        return PHONE_STATE_WRONG_PASSWORD
    return PHONE_STATE_REJECTED if event.cause else ""


def describe_history_event(
    history: CallAndRegistrationHistory,
    event: HistoryEvent,
    search_term: bytes,
    formatter: HistoryEventFormatter = PLAIN_TEXT_FORMATTER,
) -> str:
    """Describe a history event in one English sentence.

    The sentence is worded from the point of view of `search_term`, the phone, address or Call-ID
    that the operator searched for. If a call failed because the callee was not registered, the time
    at which the registration ended is looked up in `history` and appended.
    """
    is_offline = event.rejected_by == REJECTED_NO_REGISTERED_PHONE and event.cause in (b"", causes.NOT_REGISTERED)
    offline_since = _describe_offline_since(history, event, formatter) if is_offline else ""
    return format_event_sentence(event, search_term, formatter) + offline_since


def _describe_offline_since(
    history: CallAndRegistrationHistory, call: HistoryEvent, formatter: HistoryEventFormatter
) -> str:
    """Return the ending for the description of a call that failed because the callee was not registered.

    It is " since 14:05" if the history shows when the registration ended, ", and none was recently"
    if the history has no earlier registration event for the callee, and otherwise "".
    """

    def occurred_ms(event: HistoryEvent) -> int:
        return event.last_occurrence_ms if event.last_occurrence_ms <= call.at_ms else event.at_ms

    earlier_events = (
        event
        for event in islice(history.events_for_user(call.callee_account or call.callee_aor), MAX_LISTED_EVENTS)
        if event.kind not in (EventKind.CALL, EventKind.REFUSED, EventKind.ABANDONED) and event.at_ms <= call.at_ms
    )
    # A slightly older event may have recurred after the newest one.
    last_event = max(islice(earlier_events, MAX_EVENTS_TO_CHECK_FOR_DUPLICATES + 1), key=occurred_ms, default=None)
    if last_event is None:
        return ", and none was recently"
    return (
        f" since {formatter.format_time(occurred_ms(last_event) // 1_000)}"
        if last_event.kind in UNREGISTRATION_EVENT_KINDS
        else ""
    )


def _format_timestamp_ms(at_ms: int) -> str:
    """Format a Unix time in milliseconds as local date and time."""
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(at_ms // 1_000))


def _event_fields(event: HistoryEvent) -> dict[str, Any]:
    """Return an event's raw fields for machine-readable output."""
    fields = {OUTPUT_NAME_BY_EVENT_FIELD.get(name, name): value for name, value in event._asdict().items()}
    fields["kind"] = EventKind(event.kind).name.lower() if event.kind in list(EventKind) else ""
    fields["other_accounts"] = [*map(bytes_to_json_safe_str, event.other_accounts.splitlines())]
    for name in ("failed_attempts", "media", "forwards"):
        with suppress(orjson.JSONDecodeError):
            fields[name] = orjson.loads(fields[name] or b"null")
    return {n: bytes_to_json_safe_str(item) if isinstance(item, bytes) else item for n, item in fields.items()}
