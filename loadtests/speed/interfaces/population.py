"""Fills a stopped server's database, tables and files directly, which is much cheaper than traffic."""

from __future__ import annotations

import random
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from statistics import median_low
from typing import Any, Final, NamedTuple

import orjson

from loadtests.nodes.servers import DOMAIN
from loadtests.speed.cdr_queries import INCOMING, OUTGOING, build_index
from proxy.cluster.gateway_states import RECORD_KIND_HOURLY_TOTALS, GatewayStateStore
from proxy.dialog.encoding.decoded import DialogRecord, LegRecord, encode_dialog_record
from proxy.dialog.encoding.record import read_dialog_id
from proxy.features.spending.totals import SPENDING_TABLE, list_total_keys
from proxy.limits import causes
from proxy.registrar.binding import Binding, encode_bindings
from proxy.script_tables.table import KeyValueTableContext, ScriptTable
from proxy.shm.history import CallAndRegistrationHistory, EventKind, HistoryEvent
from proxy.shm.history_codec import add_answered_call_to_history
from proxy.tracing.message_store import KeptCallStore, TracedMessage
from proxy.versions.hlc import HybridClock
from workers.cdrs.catalog import DAY_MS, Segment
from workers.cdrs.members import compress_member
from workers.cdrs.store import CopyStore
from workers.provisioning.change_log import NS_PER_MS, build_entries
from workers.provisioning.edits import PlainAuthor, build_edit
from workers.runtime import gateway_quality as quality
from workers.runtime.log_levels import SharedLogLevels
from workers.runtime.logs import Log, LoggerSettings
from workers.settings.sections import Config
from workers.tables.history_files import HistoryFiles
from workers.tables.log_files import LogWriter
from workers.tables.runtime_dir import DAILY_STATS_FILE, HOURLY_STATS_FILE, KEPT_CALL_DIRECTORIES, prepare_runtime_dir
from workers.tables.shared_files import SharedTables, open_shared_tables

LARGE_TENANT: Final = "acme.example"
CARRIERS: Final = ("north", "south", "east", "west")
ROUTE_GATEWAYS: Final = ("first", "second")
FAILED_CALL_ID: Final = "failed-call@198.51.100.7"
_USERS_PER_SMALL_TENANT: Final = 20
_FIRST_NAMES: Final = ["Ann", "Ben", "Carla", "Dev", "Emma", "Farid", "Grace", "Hugo", "José"]
_LAST_NAMES: Final = ["Smith", "Garcia", "Nguyen", "Miller", "Kowalski", "Chen", "Müller"]
_SETTINGS: Final = (None, '{"ring_seconds":30}', '{"forward_busy":"+12025550142","voicemail":false}')
_USERS_PER_SPENDER: Final = 5
_EVENTS_PER_FAILURE: Final = 50
_CDRS_PER_MEMBER: Final = 25
_CDRS_PER_SEGMENT: Final = 100_000
VALID_S: Final = 4 * 3_600  # nothing expires or is checked earlier, so the server sends no message
_MEDIA: Final = b'{"caller":{"packets":9000,"lost_percent":0.0,"jitter_ms":1,"mos":4.3},"callee":{"mos":4.3}}'


class User(NamedTuple):
    """A generated user."""

    extension: str
    domain: str
    number: str
    display_name: str

    @property
    def aor(self) -> str:
        return f"{self.extension}@{self.domain}"


def make_user(index: int) -> User:
    """Return a user. Two fifths have a number as their name, one fifth is in one tenant, and the rest in small ones."""
    row, column = divmod(index, 5)
    number, name = f"+1312{2_000_000 + index}", f"{_FIRST_NAMES[index % 9]} {_LAST_NAMES[index % 7]}"
    if column == 0:
        return User(str(100_000 + row), LARGE_TENANT, number, name)
    if column > 2:
        return User(number, DOMAIN, number, name)
    tenant, position = divmod(2 * row + column - 1, _USERS_PER_SMALL_TENANT)
    return User(str(101 + position), f"firm{tenant}.example", number, name)


def name_outside_number(index: int) -> str:
    return f"+1202{2_000_000 + index * 13 % 7_000_000}"


def name_prefix(index: int) -> str:
    """Return a prefix of the routes and rate decks. Below 8,000,000, each index has its own."""
    return str(2_000_000 + index * 7_919 % 8_000_000)


def name_call(index: int, is_live: bool = False) -> str:
    return f"{'live' if is_live else 'past'}{index * 0x9E3779B97F4A7C15:028x}@198.51.100.7"


def fill_database(path: Path, users: list[User], route_count: int, now_ms: int) -> None:
    """Store the users with their numbers and tenants, a change for each user, and the routes."""
    domains = sorted({user.domain for user in users} - {DOMAIN})
    author = PlainAuthor("support", "192.0.2.1", "console")
    edits = (build_edit("add", "user", x.aor, x.aor, {"display_name": (None, x.display_name)}) for x in users)
    rows_by_table: dict[str, list[dict[str, Any]]] = {
        "subscriber": [_build_user_row(index, user, now_ms) for index, user in enumerate(users)],
        "dbaliases": [
            {"alias_username": x.number, "alias_domain": x.domain, "username": x.extension, "domain": x.domain}
            for x in users
            if x.extension != x.number
        ],
        "domain": [{"domain": each} for each in domains],
        "sipherd_tenants": [
            {"domain": each, "name": f"{each.partition('.')[0].title()} Hardware", "settings": '{"call_limit":4}'}
            for each in domains
        ],
        "sipherd_changes": [row | {"batch": 1} for row in build_entries(author, edits, (now_ms - DAY_MS) * NS_PER_MS)],
        "dr_gateways": [{"gwid": name, "address": "127.0.0.9", "probe_mode": 0} for name in ROUTE_GATEWAYS],
        "dr_rules": [
            {"groupid": "0", "prefix": name_prefix(index), "gwlist": ",".join(ROUTE_GATEWAYS)}
            for index in range(route_count)
        ],
    }
    with closing(sqlite3.connect(path)) as database, database:
        for table, rows in rows_by_table.items():
            columns, marks = ", ".join(rows[0]), ", ".join("?" * len(rows[0]))
            database.executemany(f"INSERT INTO {table} ({columns}) VALUES ({marks})", ([*x.values()] for x in rows))


def _build_user_row(index: int, user: User, now_ms: int) -> dict[str, Any]:
    is_group = user.domain == LARGE_TENANT and index % 5_000 == 500
    return {
        "username": user.extension,
        "domain": user.domain,
        "ha1": f"{index:032x}",
        "ha1_sha256": f"{index:064x}",
        "ha1_sha512t256": f"{index:064x}",
        "display_name": user.display_name,
        "public_number": None if user.extension == user.number else user.number,
        "settings": '{"members":["100000","100001"]}' if is_group else _SETTINGS[index % 3],
        "created_ms": now_ms - 400 * DAY_MS,
    }


def fill_tables(config: Config, users: list[User], call_count: int, now_ms: int) -> None:
    """Register every user, start the calls, and store the spending and a day of statistics."""
    prepare_runtime_dir(config.node.runtime_dir)
    log = Log(LoggerSettings("console", 0, False), SharedLogLevels("error"), bool)
    tables, now = open_shared_tables(config, log), now_ms // 1_000
    assert tables.dialogs is not None
    assert tables.dialog_profiles is not None
    address = f"{config.listen.udp[0].host}:{config.listen.udp[0].port}".encode()
    for user in users:
        binding = Binding(b"sip:phone@" + address, user.number.encode())
        binding.expires_at, binding.modified_at, binding.user_agent = now + VALID_S, now, b"Desk phone 1.0"
        tables.location.commit(user.aor.encode(), 0, encode_bindings([binding]), binding.expires_at, 1)
    for index in range(call_count):
        record = _build_dialog(index, users[index * 7 % len(users)], address, now_ms)
        encoded, key_hash = encode_dialog_record(record), tables.dialogs.hash_key(record.key)
        tables.dialogs.commit(record.key, 0, encoded, record.next_check_at, 1)
        for profile in record.profiles:
            tables.dialog_profiles.add_dialog_within_limit(
                b"\0".join(profile), read_dialog_id(encoded), key_hash, 0, now
            )
    _fill_spending(config, tables, users, now_ms)
    totals = {quality.ATTEMPTS: 900, quality.ANSWERED: 800, quality.ENDED: 800, quality.COST: 10**7, "486": 100}
    hours = orjson.dumps([(quality.hour_of(now) - 3_600 * age, totals) for age in range(24)])
    store = GatewayStateStore(tables.gateway_states, config.node.id, HybridClock())
    for name in CARRIERS:
        store.write_state(RECORD_KIND_HOURLY_TOTALS, f"{config.node.id}\0{name}".encode(), hours, now_ms)
    for name, period_s, step_s in ((DAILY_STATS_FILE, 86_400, 300), (HOURLY_STATS_FILE, 3_600, 10)):
        samples = [(at, call_count, len(users), 50, 40, 1) for at in range(now - period_s, now, step_s)]
        (config.node.runtime_dir / name).write_bytes(orjson.dumps(samples))


def _fill_spending(config: Config, tables: SharedTables, users: list[User], now_ms: int) -> None:
    context = KeyValueTableContext(config.node.id, HybridClock(), lambda: now_ms, tables.process_table.counters(0))
    seconds = config.tables[SPENDING_TABLE].seconds
    table = ScriptTable(SPENDING_TABLE, tables.script_tables[SPENDING_TABLE], seconds, context, False)
    for user in users[: len(users) // _USERS_PER_SPENDER]:
        table.increment(median_low(list_total_keys(user.aor.encode(), now_ms // 1_000)), 30_000)


def _build_dialog(index: int, user: User, address: bytes, now_ms: int) -> DialogRecord:
    aor, number, carrier = user.aor.encode(), name_outside_number(index).encode(), CARRIERS[index % 4].encode()
    record = DialogRecord(name_call(index, is_live=True).encode() + b"\0tag", node=1, owner_node=1, state=4)
    record.dialog_id_serial_number = index + 1
    record.created_ms = record.answered_ms = now_ms - 9 * index
    record.timeout_at = record.next_check_at = now_ms // 1_000 + VALID_S
    record.caller_account, record.from_uri, record.to_uri = aor, b"sip:" + aor, b"sip:%b@example.com" % number
    record.source = b"198.51.100.7:5060"
    record.gateways_tried, record.outgoing_called_number = carrier, number
    record.profiles = [(b"caller", aor), (b"gateway", carrier)]
    record.caller, callee = (LegRecord(b"tag", b"sip:" + address, state=4, sdp=bytes(350)) for _ in range(2))
    record.callees = [callee]
    return record


def fill_history(config: Config, users: list[User], event_count: int, now_ms: int) -> None:
    """Store 20 hours of events, of which the newest is a failed call with its messages."""
    history = HistoryFiles(config, print, bool).open_for_writing(0.0)
    first_ms, step_ms = now_ms - 20 * 3_600_000, 20 * 3_600_000 / event_count
    placeholder = name_call(0).encode()
    calls = [_build_call_event(index, user).encode().partition(placeholder) for index, user in enumerate(users)]
    for index in range(event_count):  # encoding each event would take most of the benchmark's time
        at_ms, (head, _, tail) = first_ms + int(index * step_ms), calls[index * 7 % len(calls)]
        body = b"".join((head[:8], at_ms.to_bytes(8, "little"), head[16:], name_call(index).encode(), tail))
        add_answered_call_to_history(history.log, body)
        if index % _EVENTS_PER_FAILURE == 0:
            history.append(_build_failure(index // _EVENTS_PER_FAILURE, users, at_ms))
    _add_failed_call(config, history, _build_failure(0, users, now_ms)._replace(call_id=FAILED_CALL_ID.encode()))
    history.close()


def _build_call_event(index: int, user: User) -> HistoryEvent:
    aor, number, carrier = user.aor.encode(), name_outside_number(index).encode(), CARRIERS[index % 4].encode()
    texts = (aor, number + b"@example.com", b"198.51.100.7:5060", name_call(0).encode(), b"", b"", carrier, number)
    fields = {"reason": b"Downstream BYE", "media": _MEDIA, "caller_account": aor, "billed_to": aor, "cost": b"0.03"}
    return HistoryEvent(EventKind.CALL, 0, *texts, 200, 180_000, node=1)._replace(**fields)


def _build_failure(index: int, users: list[User], at_ms: int) -> HistoryEvent:
    """Return a call that a carrier has rejected, one to an offline phone, a wrong password or an expiry."""
    position = index * 11 % len(users)
    aor, call = users[position].aor.encode(), _build_call_event(position, users[position])
    call = call._replace(at_ms=at_ms, call_id=b"failed%d" % index, duration_ms=0, reason=b"", media=b"", cost=b"")
    if index % 4 == 0:
        return call._replace(
            code=403, phrase=b"Forbidden", rejected_by=b"gateway " + call.gateways, cause=causes.FORBIDDEN
        )
    if index % 4 == 1:
        texts = (call.callee_aor, aor, call.source, call.call_id, b"no phone")
        return HistoryEvent(EventKind.CALL, at_ms, *texts, code=480, cause=causes.NOT_REGISTERED, callee_account=aor)
    event = HistoryEvent(EventKind.EXPIRED, at_ms, aor, source=call.source, phrase=b"Desk phone 1.0")
    rejection = {"rejected_by": b"password", "code": 401, "cause": causes.WRONG_PASSWORD, "callee_account": aor}
    return event if index % 4 == 2 else event._replace(kind=EventKind.REFUSED, **rejection)


def _add_failed_call(config: Config, history: CallAndRegistrationHistory, event: HistoryEvent) -> None:
    history.append(event)
    phone, server, carrier = event.source, b"192.0.2.10:5060", b"203.0.113.1:5060"
    invite, response = b"INVITE sip:%b SIP/2.0" % event.callee_aor, b"SIP/2.0 403 Forbidden"
    steps = ((phone, server, invite), (server, carrier, invite), (carrier, server, response), (server, phone, response))
    headers = b"\r\nCall-ID: %b\r\nCSeq: 1 INVITE\r\nContent-Length: 0\r\n\r\n" % event.call_id
    messages = [
        TracedMessage(event.at_ms * 1_000 + index, source, destination, event.call_id, line + headers)
        for index, (source, destination, line) in enumerate(steps)
    ]
    writer = LogWriter(config.node.runtime_dir / KEPT_CALL_DIRECTORIES[0], 16 << 20, print)
    KeptCallStore(writer.log).add(messages, [event.caller_account])
    writer.log.close()


def fill_cdr_copies(config: Config, users: list[User], cdr_count: int, from_ms: int, now_ms: int) -> None:
    """Write and index the copies of the CDRs of a period."""
    directory = config.dialog.cdr_copy_directory
    assert directory is not None
    directory.mkdir(parents=True)
    store = CopyStore(directory, config.node.id, from_ms)
    for first in range(0, cdr_count, _CDRS_PER_SEGMENT):
        serials = range(first, min(first + _CDRS_PER_SEGMENT, cdr_count))
        ends_ms = {serial: from_ms + serial * (now_ms - from_ms) // cdr_count for serial in serials}
        lines = [*format_cdrs(users, ends_ms)]
        members = ("".join(lines[n : n + _CDRS_PER_MEMBER]) for n in range(0, len(lines), _CDRS_PER_MEMBER))
        path = directory / f"{config.node.id}-20260101T000000Z-{first:08x}.copy"
        size = path.write_bytes(b"".join(compress_member(member.encode(), 1) for member in members))
        store.catalog.stored_bytes[path.name] = size
        store.catalog.segments[path.name] = Segment(size=size, first_ms=ends_ms[first], last_ms=ends_ms[serials[-1]])
    store.catalog.own_source.complete_until_ms = now_ms
    store.save()
    build_index(directory, store.catalog.stored_bytes)


def format_cdrs(users: list[User], ends_ms: dict[int, int]) -> Iterator[str]:
    """Yield a CDR for each serial number and end. The users take turns, and half of the calls are outgoing."""
    generator = random.Random(min(ends_ms))
    for serial, end_ms in ends_ms.items():
        user, other, bits = users[serial * 7 % len(users)], name_outside_number(serial), generator.getrandbits(64)
        is_outgoing, duration_ms = bits % 2, bits % 360_001
        caller, callee, payer = (user.number, other, user.aor) if is_outgoing else (other, user.number, "203.0.113.1")
        answer_ms, packets = end_ms - duration_ms, duration_ms // 20
        yield (OUTGOING if is_outgoing else INCOMING) % (
            *(bits, bits, serial, bits >> 32, serial, caller, user.domain, callee, user.domain),
            *(user.aor if is_outgoing else "", payer, answer_ms - 7_250, answer_ms, end_ms, duration_ms, payer),
            *(callee, caller, packets, packets, callee if is_outgoing else user.aor),
        )
