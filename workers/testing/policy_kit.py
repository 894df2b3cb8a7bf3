"""Tries out a routing script: put requests in, look at what would be sent. No network, no server.

    kit = PolicyKit("routing.py", domains=["example.com"])
    kit.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060")
    trying, invite = kit.request("INVITE", "sip:bob@example.com")
    kit.answer(invite, 486)

With the configuration that the script is written for, all of it holds: domains, passwords,
gateways, limits, media engines. What stands in the database is said beside it:

    kit = PolicyKit(settings="sipherd.toml", users={"alice": "secret"})
    kit = PolicyKit("routing.py", settings="sipherd.toml", gateways={"lb:1": {"members": {...}}})

The clock stands still until `advance`. docs/policy.md has a whole example.
"""

from __future__ import annotations

import hashlib
import re
import shutil
import sqlite3
import tempfile
import textwrap
import weakref
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from proxy.api.password_source import PolicyPasswords
from proxy.constants import SIP_PORT, TRANSPORTS, UDP
from proxy.core.pending import Pending
from proxy.errors import BadMessage, SipherdError
from proxy.features.auth.address_groups import AddressGroups
from proxy.features.auth.authentication import Authentication
from proxy.features.auth.nonce import Nonces
from proxy.features.auth.result_cache import AnswerCache
from proxy.features.auth.user_lookup import UserLookup
from proxy.features.auth.user_queries import ALIAS, SUBSCRIBER
from proxy.features.lookups.http_lookup import UNREACHABLE, HttpAnswer, HttpLookup, Lookups, failed
from proxy.features.lookups.sql_query import SqlQueries, decode_query
from proxy.features.policy_tools.toolbox import Toolbox
from proxy.limits.bounds import SQL_ROWS
from proxy.shm.answer_table import AnswerTable
from proxy.shm.nonce_table import NonceTable
from proxy.sip.address import Address
from proxy.sip.header_ids import CONTACT, FROM, RECORD_ROUTE, TO, VIA
from proxy.sip.headers import parse_contacts
from proxy.sip.message import Message, parse
from proxy.sip.patching import ack_for, cancel_for
from proxy.sip.uri import parse_uri
from proxy.storage.queries import Fields, Kind, Status, field_of
from workers.runtime.storage_client import StorageResult
from workers.settings.file import load
from workers.settings.policy_script import load_policy
from workers.settings.routing_rules import authentication_rules_of
from workers.settings.sections import Config
from workers.settings.storage import DialogSettings
from workers.testing.configured import (
    AnyTables,
    FakeBans,
    FakeFigures,
    options_for,
    run_by_the_clock,
    settle,
)
from workers.testing.fake_gateways import FakeGateways
from workers.testing.fake_worker import SECRET, WALL_MS, FakeWorker, Sent, address

CALLER = "192.0.2.1:5060"
Headers = Mapping[str, str]


class FakeDatabase:
    """What a script's `sql_query` reads: fill it with `script`, let it be `away`."""

    def __init__(self) -> None:
        self.connection = sqlite3.connect(":memory:")
        self.away = False
        self.asked: list[tuple[str, dict[str, object]]] = []

    def script(self, statements: str) -> None:
        """Run SQL: CREATE TABLE, INSERT."""
        self.connection.executescript(statements)

    def ask(self, kind: int, fields: Fields, pending: Pending, seconds: float) -> None:
        """Answer at once."""
        _, statement, values = decode_query(fields)
        self.asked.append((statement, dict(values)))
        pending.finish(self.answer(statement, dict(values), kind == Kind.CHANGE))

    def answer(
        self, statement: str, values: dict[str, object], changes: bool = False
    ) -> StorageResult:
        """What the process `storage` would answer."""
        if self.away:
            return StorageResult(Status.UNAVAILABLE, [])
        try:
            found = self.connection.execute(statement, values)
            if changes:
                count: Fields = [b"%d" % found.rowcount]
                return StorageResult(Status.ANSWERED, [[b"count"], count])
            rows = found.fetchmany(SQL_ROWS + 1)
        except sqlite3.Error:
            return StorageResult(Status.FAILED, [])
        if len(rows) > SQL_ROWS:
            return StorageResult(Status.TOO_LARGE, [])
        names: Fields = [column[0].encode() for column in found.description]
        return StorageResult(
            Status.ANSWERED, [names, *([field_of(each) for each in row] for row in rows)]
        )


CALLS: Final = 1_000  # that are tracked: enough for a test, whatever a server has room for
TABLE_ENTRIES: Final = 1_000
_FIELD: Final = re.compile(rb'(\w+)=("[^"]*"|[^,]*)')


class FakeRows(NamedTuple):
    """What the process `storage` would answer."""

    status: int
    rows: list[list[bytes | None]]


class Users:
    """Passwords by name, and the users behind aliases: `aliases["sip:100@…"] = "sip:bob@…"`."""

    def __init__(self, passwords: dict[str, str]) -> None:
        self.passwords = passwords
        self.aliases: dict[str, str] = {}

    def ask(self, kind: bytes, fields: list[bytes | None], pending: Pending) -> None:
        """Answer at once."""
        pending.finish(FakeRows(0, self.rows(kind, fields)))

    def rows(self, kind: bytes, fields: list[bytes | None]) -> list[list[bytes | None]]:
        """The rows of a question, as the database has them."""
        name, domain = ((field or b"").decode() for field in fields[:2])
        if kind == SUBSCRIBER and name in self.passwords:
            return [[name.encode(), fields[1], self.passwords[name].encode(), None, None, None]]
        if kind == ALIAS and (found := self.aliases.get(f"sip:{name}@{domain}")):
            user, _, host = found.removeprefix("sip:").partition("@")
            return [[name.encode(), domain.encode(), user.encode(), host.encode()]]
        return []


def guard(world: FakeWorker, users: Users, config: Config, folder: Path) -> None:
    """Ask for passwords, as `[auth]` says, with these users."""
    # Users of a kit have plain passwords.
    settings = config.auth.model_copy(update={"calculate_ha1": True})
    config = config.model_copy(update={"auth": settings})
    worker = world.worker
    table = AnswerTable.create(str(folder / "answers.table"), TABLE_ENTRIES)
    answers = AnswerCache(table, ttl=600, negative_ttl=30, stale_seconds=86_400)
    worker.features[Toolbox].find_password = world.script.find_password
    ask = PolicyPasswords(worker, users.ask).ask
    worker.features[UserLookup] = UserLookup(worker, answers, ask, lambda key: None)
    lifetime_ms = settings.nonce_lifetime * 1_000
    worker.features[Authentication] = Authentication(
        authentication_rules_of(config, worker.identity.host),
        Nonces(SECRET, 1, lifetime_ms=lifetime_ms, binds_source=settings.bind_source),
        NonceTable.create(None, TABLE_ENTRIES, lifetime_ms, WALL_MS - lifetime_ms),
        worker.features[UserLookup],
    )


def _asks_for_password(answer: Message) -> bool:
    """Whether this is a challenge; a policy may refuse with the same status and no nonce."""
    header = {401: b"WWW-Authenticate", 407: b"Proxy-Authenticate"}.get(answer.status)
    return header is not None and bool(answer.named(header))


def credentials(
    challenge: Message, method: str, uri: str, user: str, password: str, nc: int = 1
) -> str:
    """The header line by which a phone answers a 401 or 407 (RFC 7616), by MD5 if it may."""
    name = "Authorization" if challenge.status == 401 else "Proxy-Authorization"
    header = b"WWW-Authenticate" if challenge.status == 401 else b"Proxy-Authenticate"
    offers = [
        {field: said.strip(b'"') for field, said in _FIELD.findall(value)}
        for value in challenge.named(header)
    ]
    offer = next((each for each in offers if each.get(b"algorithm", b"MD5") == b"MD5"), offers[0])
    realm, nonce = offer[b"realm"].decode(), offer[b"nonce"].decode()
    algorithm = offer.get(b"algorithm", b"MD5").decode()
    qop = offer.get(b"qop", b"auth").partition(b",")[0].decode()
    digest = partial(digest_by, algorithm.removesuffix("-sess"))
    ha1, ha2 = digest(f"{user}:{realm}:{password}"), f"{method}:{uri}"
    if algorithm.endswith("-sess"):
        ha1 = digest(f"{ha1}:{nonce}:kit")
    if qop == "auth-int":
        ha2 += f":{digest('')}"  # there is no body
    response = digest(f"{ha1}:{nonce}:{nc:08x}:kit:{qop}:{digest(ha2)}")
    return (
        f'{name}: Digest username="{user}", realm="{realm}", nonce="{nonce}", uri="{uri}", '
        f'algorithm={algorithm}, qop={qop}, nc={nc:08x}, cnonce="kit", response="{response}"'
    )


def digest_by(algorithm: str, text: str) -> str:
    """The digest by one of the algorithms of RFC 8760."""
    name = {"SHA-256": "sha256", "SHA-512-256": "sha512_256"}.get(algorithm, "md5")
    return hashlib.new(name, text.encode(), usedforsecurity=False).hexdigest()


def md5(text: str) -> str:
    """The digest that half the world's phones still want."""
    return digest_by("MD5", text)


class Web(Lookups):
    """The web servers that a script asks: what is not in `answers` cannot be reached."""

    def __init__(self) -> None:  # asks nobody
        self.answers: dict[str, tuple[int, bytes]] = {}
        self.asked: list[tuple[str, bytes | None]] = []

    def ask(
        self, url: str, body: bytes | None, content_type: str, seconds: float, now: float
    ) -> HttpLookup:
        """Answer at once."""
        self.asked.append((url, body))
        lookup = HttpLookup()
        found = self.answers.get(url)
        lookup.finish(HttpAnswer(*found) if found else failed(UNREACHABLE))
        return lookup


def tracking(
    settings: DialogSettings, profiles: Sequence[str] | None, is_needed: bool
) -> DialogSettings | None:
    """How calls are tracked; None: they are not."""
    more: dict[str, object] = {"capacity": CALLS}
    if profiles is not None:
        more["profiles"] = tuple(profiles)
    is_enabled = settings.enabled or is_needed or profiles is not None
    return settings.model_copy(update=more) if is_enabled else None


class PolicyKit:
    """One proxy with a script, and whoever speaks to it.

    `web.answers["http://..."] = (200, b"...")` is what a look-up of the script gets,
    `database.script("CREATE TABLE ...; INSERT ...")` fills the database that it reads.
    """

    def __init__(
        self,
        script: str | Path | None = None,
        *,
        settings: str | Path | None = None,
        domains: Sequence[str] | None = None,
        listeners: Sequence[str] | None = None,
        names: Mapping[str, Sequence[str]] | None = None,
        users: Mapping[str, str] | None = None,
        profiles: Sequence[str] | None = None,
        gateways: Mapping[str, Mapping[str, Any]] | None = None,
        routes: Mapping[str, Sequence[str]] | None = None,
    ) -> None:
        """`settings`: a configuration file. The others say what it does not, or stand before it.

        `names`: what the DNS says, host name to addresses with ports. `users`: names and
        passwords; with it, authentication is on. `profiles`: those with a value; with it, dialogs
        are tracked. `gateways`: sets by their names, as in [gateways]; with them as well. `routes`:
        the names of the gateways for each prefix, in order, as dr_rules has them.
        """
        config = Config() if settings is None else load(Path(settings))
        options = {} if settings is None else options_for(config)
        if domains is not None:
            options["domains"] = tuple(domain.encode() for domain in domains)
        if listeners is not None:
            options["listeners"] = tuple(listeners)
        folder = Path(tempfile.mkdtemp(prefix="sipherd-policy-"))
        self._finalizer = weakref.finalize(self, shutil.rmtree, folder, True)
        self.world = FakeWorker(
            folder,
            load_policy(Path(script or config.routing.script)),
            names={
                name.encode(): tuple(address(each) for each in found)
                for name, found in (names or {}).items()
            },
            dialogs=tracking(config.dialog, profiles, gateways is not None),
            **options,
        )
        self.users = Users(dict(users or {}))
        if users is not None or config.auth.enabled or self.world.script.find_password:
            guard(self.world, self.users, config, folder)
        sets: dict[str, Any] = {**config.gateways, **(gateways or {})}
        self._gateways = FakeGateways(self.world, sets, routes or {})
        self._addresses: list[list[bytes | None]] = []
        self._rules: list[list[bytes | None]] = []
        self.web = Web()
        features = self.world.worker.features
        features[Lookups] = self.web
        self.database = FakeDatabase()
        features[SqlQueries] = SqlQueries(self.database.ask, self.world.worker.counters)
        self.banned = FakeBans()
        self._figures = FakeFigures(None if settings is None else config.metrics.counters)
        features[Toolbox].bans, features[Toolbox].figures = self.banned, self._figures
        features[Toolbox].tables = AnyTables(self.world.worker, folder)
        if settings is not None:
            settle(config, self.world, folder, self.web.answers)
        run_by_the_clock(self.world)
        self._serial = 0
        self._callees: dict[tuple[bytes, int], list[tuple[bytes, bytes]]] = {}
        self._invites: list[tuple[Message, Address, int]] = []

    # -- before the test ------------------------------------------------------------------------

    def register(
        self, aor: str, contact: str, *, source: str = "", q: str = "", path: str = ""
    ) -> None:
        """Put a phone into the location table; the script is not asked."""
        lines = [f"Contact: <{contact}>" + (f";q={q}" if q else ""), "Expires: 3600"]
        lines += [f"Path: {path}", "Supported: path"] if path else []
        domain = aor.rpartition("@")[2]
        place = source or parse_uri(contact.encode()).hostport.decode()
        if ":" not in place.rpartition("]")[2]:
            place += f":{SIP_PORT}"
        message = parse(self._text("REGISTER", f"sip:{domain}", aor, aor, place, lines))
        worker = self.world.worker
        listener = worker.identity.listeners[0].hostport
        result = worker.registrar.save(message, address(place), listener, worker.wall_ms)
        if result.status != 200:
            raise SipherdError(f"{contact} cannot be registered: {result.reason.decode()}")

    def add_address(self, group: int, network: str, *, info: str = "", port: int = 0) -> None:
        """A row of the table `address`: a network such as 192.0.2.0/24, or one address."""
        ip, _, mask = network.partition("/")
        bits = mask or ("128" if ":" in ip else "32")
        row = [str(group), ip, bits, str(port), "any", None, info]
        self._addresses.append([None if each is None else each.encode() for each in row])
        self.world.worker.features[AddressGroups].replace(self._addresses)

    def add_rule(
        self, match: str, replacement: str = "", *, plan: int = 1, attrs: str = ""
    ) -> None:
        """A row of the table `dialplan`: an expression, and what becomes of what it takes apart."""
        row = [str(plan), "0", "1", match, "0", match, replacement, None, "0", attrs]
        self._rules.append([None if each is None else each.encode() for each in row])
        self.world.worker.features[Toolbox].dialplan.replace(self._rules)

    def gateway(
        self,
        name: str,
        *,
        up: bool | None = None,
        enabled: bool | None = None,
        calls: int | None = None,
    ) -> None:
        """Let a gateway be down or up, switched off or on, or have so many calls."""
        self._gateways.play(name, up, enabled, calls)

    # -- what comes in --------------------------------------------------------------------------

    def receive(self, text: str | bytes, *, source: str = CALLER, listener: int = 0) -> list[Sent]:
        """A message as it stands in a trace; line ends and the last blank line are seen to."""
        data = text if isinstance(text, bytes) else as_datagram(text)
        return self._send(data, address(source), listener)

    def request(
        self,
        method: str,
        uri: str,
        *,
        caller: str = "sip:alice@example.com",
        to: str = "",
        source: str = CALLER,
        headers: Headers | None = None,
        password: str = "",
        listener: int = 0,
    ) -> list[Sent]:
        """A request outside a dialog, by the book; with a password it answers a challenge."""
        lines = [f"{name}: {value}" for name, value in (headers or {}).items()]
        if method == "INVITE" and not any(name.lower() == "contact" for name in headers or {}):
            user = caller.partition(":")[2].partition("@")[0]
            lines.append(f"Contact: <sip:{user}@{source}>")
        data = self._text(method, uri, caller, to or uri, source, lines)
        sent = self.receive(data, source=source, listener=listener)
        if password and sent and _asks_for_password(sent[-1].message):
            user = caller.partition(":")[2].partition("@")[0]
            lines.append(credentials(sent[-1].message, method, uri, user, password))
            data = self._text(method, uri, caller, to or uri, source, lines)
            sent = self.receive(data, source=source, listener=listener)
        return sent

    def answer(
        self, sent: Sent, status: int, reason: str = "", *, headers: Headers | None = None
    ) -> list[Sent]:
        """Whoever got the request `sent` answers it."""
        request = sent.message
        to = (request.header(TO) or b"").decode()
        if not request.to_tag and status > 100:
            to += f";tag={self._tag_of(request, sent.to)}"
        lines = [f"SIP/2.0 {status} {reason or 'Answer'}"]
        lines += [f"Via: {value.decode()}" for value in request.values(VIA)]
        lines += [f"Record-Route: {value.decode()}" for value in request.headers(RECORD_ROUTE)]
        lines += [f"From: {(request.header(FROM) or b'').decode()}", f"To: {to}"]
        lines += [f"Call-ID: {request.call_id.decode()}"]
        lines += [f"CSeq: {request.cseq} {request.method}"]
        lines += [f"{name}: {value}" for name, value in (headers or {}).items()]
        if 100 < status < 300 and not any(name.lower() == "contact" for name in headers or {}):
            lines.append(f"Contact: <{request.request_uri.decode()}>")
        text = "\r\n".join([*lines, "Content-Length: 0", "", ""])
        return self._deliver(text.encode(), sent.to, sent.listener)

    def hang_up(self) -> list[Sent]:
        """The caller of the last INVITE sends CANCEL."""
        invite, source, listener = self._invites[-1]
        return self._deliver(cancel_for(invite), source, listener)

    def follow_up(self, answer: Sent, method: str, *, listener: int = 0) -> list[Sent]:
        """Whoever got the 2xx `answer` sends a request inside the dialog, such as ACK or BYE."""
        message = answer.message
        routes = [value.decode() for value in message.values(RECORD_ROUTE)][::-1]
        target = parse_contacts(message.headers(CONTACT))[0].uri.decode()
        self._serial += 1
        number = message.cseq if method == "ACK" else message.cseq + self._serial
        lines = [
            f"{method} {target} SIP/2.0",
            via_of(answer.to, self._serial),
            "Max-Forwards: 70",
            *(f"Route: {route}" for route in routes),
            f"From: {(message.header(FROM) or b'').decode()}",
            f"To: {(message.header(TO) or b'').decode()}",
            f"Call-ID: {message.call_id.decode()}",
            f"CSeq: {number} {method}",
            "Content-Length: 0",
        ]
        text = "\r\n".join([*lines, "", ""])
        return self._send(text.encode(), answer.to, listener)

    def advance(self, seconds: float) -> list[Sent]:
        """Let time pass; every timer fires at its moment."""
        return self._acknowledged(self.world.wait(seconds))

    # -- what has come of it --------------------------------------------------------------------

    def count(self, statistic: str) -> int:
        """A statistic, such as `sipherd:policy_errors`."""
        group, _, name = statistic.partition(":")
        return self._figures[name] if group == "policy" else self.world.count(statistic)

    @property
    def log(self) -> list[str]:
        """The events of the log: their phrases and fields."""
        return [f"{event} {fields}" for _, event, fields in self.world.log.events]

    def _tag_of(self, request: Message, to: Address) -> str:
        """Each callee of a call has its own (RFC 3261 §8.2.6.2), also behind one address."""
        known = self._callees.setdefault((request.call_id, to.port), [])
        callee = (to.host, request.request_uri)
        if callee not in known:
            known.append(callee)
        place = known.index(callee)
        return f"callee-{to.port}-{place + 1}" if place else f"callee-{to.port}"

    def _send(self, data: bytes, source: Address, listener: int) -> list[Sent]:
        """Whoever sends an INVITE remembers it."""
        if data.startswith(b"INVITE "):
            with suppress(BadMessage):  # nobody cancels that, or acknowledges its refusal
                self._invites.append((parse(data), source, listener))
        return self._deliver(data, source, listener)

    def _deliver(self, data: bytes, source: Address, listener: int) -> list[Sent]:
        if source.transport != UDP and not listener:
            listener = self.world.worker.identity.listener_towards(source, 0)
        return self._acknowledged(self.world.deliver(data, source, listener))

    def _acknowledged(self, sent: list[Sent]) -> list[Sent]:
        """Callers acknowledge failures, as any does."""
        for one in sent:
            try:
                message = one.message
            except BadMessage:  # a 400 repeats what was wrong
                continue
            if message.is_request or message.status < 300 or message.cseq_method != "INVITE":
                continue
            for invite, source, listener in self._invites:
                if invite.branch == message.branch:
                    self.world.deliver(ack_for(invite, message), source, listener)
        return sent

    def _text(
        self, method: str, uri: str, caller: str, to: str, source: str, lines: list[str]
    ) -> bytes:
        self._serial += 1
        number = self._serial
        usual = {
            "Max-Forwards": "70",
            "From": f"<{caller}>;tag=kit{number}",
            "To": f"<{to}>",
            "Call-ID": f"kit-{number}",
            "CSeq": f"{number} {method}",
        }
        given = {line.partition(":")[0].lower() for line in lines}
        head = [
            f"{method} {uri} SIP/2.0",
            via_of(address(source), number),
            *(f"{name}: {value}" for name, value in usual.items() if name.lower() not in given),
            *lines,
            "Content-Length: 0",
            "",
            "",
        ]
        return "\r\n".join(head).encode()


def via_of(sender: Address, number: int) -> str:
    """The Via line of a request from there."""
    way, place = TRANSPORTS[sender.transport].decode().upper(), sender.hostport.decode()
    return f"Via: SIP/2.0/{way} {place};branch=z9hG4bK-kit-{number};rport"


def as_datagram(text: str) -> bytes:
    """A message written with ordinary line ends, perhaps indented."""
    lines = textwrap.dedent(text).lstrip("\n").replace("\r\n", "\n")
    head, blank, body = lines.partition("\n\n")
    if not blank:
        head = head.rstrip("\n")
    return head.replace("\n", "\r\n").encode() + b"\r\n\r\n" + body.replace("\n", "\r\n").encode()
