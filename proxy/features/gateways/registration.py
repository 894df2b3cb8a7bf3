"""REGISTER to carriers that want to know where we are (RFC 3261 §10.2), with a login if need be."""

from __future__ import annotations

from typing import Final, NamedTuple

import orjson

from proxy.constants import SIP_PORT
from proxy.core.client_request import UNANSWERED, ClientRequest, ignore
from proxy.core.context import WorkerContext
from proxy.core.policy_errors import is_told
from proxy.errors import BadMessage
from proxy.features.gateways.failover import Gateways
from proxy.features.gateways.trunk_auth import new_cnonce
from proxy.gateways import health
from proxy.gateways.gateway import ACCOUNT, GatewayEntry
from proxy.shm.gateway_table import REGISTER_CSEQ, REGISTERED_UNTIL, REGISTRATION
from proxy.sip.address import Address
from proxy.sip.digest_client import CHALLENGED, Login
from proxy.sip.header_ids import CONTACT, EXPIRES
from proxy.sip.headers import parse_contacts
from proxy.sip.message import Message
from proxy.sip.uri import parse_uri
from proxy.transaction.layer import Transaction

# OpenSIPS' states of a registrant, by number.
NOT_REGISTERED, REGISTERING, AUTHENTICATING, REGISTERED, TIMEOUT = 0, 1, 2, 3, 4
INTERNAL_ERROR, WRONG_CREDENTIALS, REGISTRAR_ERROR = 5, 6, 7
UNREGISTERING, AUTHENTICATING_UNREGISTER = 8, 9
STATES = (
    "NOT_REGISTERED_STATE",
    "REGISTERING_STATE",
    "AUTHENTICATING_STATE",
    "REGISTERED_STATE",
    "REGISTER_TIMEOUT_STATE",
    "INTERNAL_ERROR_STATE",
    "WRONG_CREDENTIALS_STATE",
    "REGISTRAR_ERROR_STATE",
    "UNREGISTERING_STATE",
    "AUTHENTICATING_UNREGISTER_STATE",
)
FAILED: Final = frozenset({TIMEOUT, INTERNAL_ERROR, WRONG_CREDENTIALS, REGISTRAR_ERROR})
LEAVING: Final = frozenset({UNREGISTERING, AUTHENTICATING_UNREGISTER})
REFUSING: Final = frozenset({401, 403, 407})
TOO_BRIEF: Final = 423
CSEQ_STEP: Final = 8  # numbers for one registration: with credentials, and for longer


class GatewayRegistration(NamedTuple):
    """What is registered where; `entry.register` is for how long, 0: no longer."""

    call_id: str
    cseq: int
    attempt: int  # since it has worked last
    entry: GatewayEntry  # of the gateway, with its registrar

    @classmethod
    def read(cls, data: bytes) -> GatewayRegistration:
        """What a message of the timekeeper asks for."""
        call_id, cseq, name, attempt, *account = orjson.loads(data)
        entry = GatewayEntry(name, **dict(zip(ACCOUNT, account, strict=True)))
        return cls(call_id, cseq, attempt, entry)

    @property
    def message(self) -> bytes:
        """How the timekeeper asks for it."""
        return orjson.dumps(
            (self.call_id, self.cseq, self.entry.name, self.attempt, *self.entry.account)
        )

    @property
    def binding(self) -> tuple[str, str, str]:
        """What tells a registrar one registration from another."""
        return self.entry.registrar, self.entry.aor, self.entry.contact

    @property
    def end(self) -> GatewayRegistration:
        """What unregisters it."""
        return self._replace(entry=self.entry._replace(register=0))


class Registering:
    """One registration: a REGISTER, and others as the registrar wants them."""

    def __init__(self, worker: WorkerContext, wanted: GatewayRegistration) -> None:
        self.worker = worker
        self.wanted = wanted
        self.entry = entry = wanted.entry
        self.repeated = 0
        self.expires = entry.register
        self.contact = entry.contact  # the URI at which we want to be called
        self.login = Login(entry.username.encode(), entry.password.encode())

    def begin(self, places: tuple[Address, ...] = ()) -> None:
        """Send the REGISTER: each attempt to the next of the gateway's addresses.

        One that is repeated keeps the `places` of the first, for a nonce is good where it was made.
        """
        if self.entry.register:
            self.note(AUTHENTICATING if self.login.answers else REGISTERING)
        else:
            self.note(AUTHENTICATING_UNREGISTER if self.login.answers else UNREGISTERING)
        name = f"{self.wanted.call_id} {self.cseq}".encode()
        request = Register(self.worker, "REGISTER", name, self.build, ignore)
        request.registering = self
        request.places, request.turn = places, self.wanted.attempt - 1
        request.send_to(self.entry.uri.encode(), self.entry.socket.encode())

    @property
    def cseq(self) -> int:
        """The number of this REGISTER."""
        return self.wanted.cseq + self.repeated

    def build(self, method: str, via: bytes, here: bytes) -> bytes:
        """The datagram."""
        entry, call_id = self.entry, self.wanted.call_id
        self.contact = entry.contact or f"sip:{user_of(entry.aor)}@{here.decode()}"
        registrar, tag = entry.registrar.encode(), call_id.partition("@")[0]
        cnonce = new_cnonce(self.worker.features[Gateways].uniform)
        lines = (
            f"REGISTER {entry.registrar} SIP/2.0\r\n",
            via.decode(),
            f"Max-Forwards: 70\r\nFrom: <{entry.third_party_registrant or entry.aor}>;tag={tag}\r\n"
            f"To: <{entry.aor}>\r\nCall-ID: {call_id}\r\nCSeq: {self.cseq} REGISTER\r\n"
            f"Contact: <{self.contact}>{entry.contact_params}\r\nExpires: {self.expires}\r\n",
            self.login.lines(b"REGISTER", registrar, cnonce).decode(),
            "Content-Length: 0\r\n\r\n",
        )
        return "".join(lines).encode()

    def answered(self, status: int, response: Message | None, places: tuple[Address, ...]) -> None:
        """The final status, and the response unless we had to make the status up."""
        if response is None:
            self.fail(TIMEOUT if status == UNANSWERED else INTERNAL_ERROR, status)
        elif 200 <= status < 300:
            self.succeed(response)
        elif self.repeated + 1 < CSEQ_STEP and self.heeds(response):
            self.repeated += 1
            self.begin(places)
        else:
            self.fail(WRONG_CREDENTIALS if status in REFUSING else REGISTRAR_ERROR, status)

    def heeds(self, response: Message) -> bool:
        """Whether we can do as a refusal says."""
        if response.status in CHALLENGED:
            return self.entry.username != "" and self.login.learn(response)
        if response.status != TOO_BRIEF:
            return False
        least = max(map(seconds_in, response.named(b"Min-Expires")), default=0)
        is_longer = 0 < self.expires < least
        self.expires = max(self.expires, least)
        return is_longer

    def succeed(self, response: Message) -> None:
        """We are registered, or no longer."""
        if not self.entry.register:
            self.note(NOT_REGISTERED)
            return
        seconds = granted(response, self.contact.encode(), self.expires)
        if not seconds:
            self.fail(REGISTRAR_ERROR, response.status)
            return
        self.note(REGISTERED, self.worker.wall + seconds)

    def fail(self, state: int, status: int) -> None:
        """It has not worked; the timekeeper tries again."""
        self.note(state)
        if is_told(self.wanted.attempt):
            self.worker.log.warning(
                "registration at gateway failed",
                gateway=self.entry.name,
                status=status,
                times=self.wanted.attempt,
            )

    def note(self, state: int, until: int = 0) -> None:
        """Say how it stands, where the timekeeper and `reg_list` look.

        A later registration of this gateway may have begun: then that is what counts.
        """
        gateways = self.worker.features[Gateways]
        gateway = gateways.gateway(self.entry.name)
        if gateway is None or gateways.table.get(gateway.row, REGISTER_CSEQ) != self.wanted.cseq:
            return
        gateways.table.put(gateway.row, REGISTRATION, state)
        if until:
            gateways.table.put_time(gateway.row, REGISTERED_UNTIL, until)
            now_ms = int(self.worker.now * 1_000)
            health.heard(gateways.table, gateway.row, now_ms, self.worker.wall_ms)


class Register(ClientRequest):
    """A REGISTER whose response is looked at as a whole."""

    registering: Registering
    response: Message | None = None

    def response_received(self, client: Transaction, response: Message, now: float) -> None:
        """Keep the response for what comes of it."""
        self.response = response
        super().response_received(client, response, now)

    def finish(self, status: int) -> None:
        """Tell how it was answered."""
        if not self.finished:
            self.finished = True
            said = self.response
            found = said if said is not None and said.status == status else None
            self.registering.answered(status, found, self.places)


def granted(response: Message, ours: bytes, asked: int) -> int:
    """For how many seconds a registrar has taken our contact: it lists those of others as well.

    Some write it in their own way; then a single one is ours.
    """
    try:
        contacts = parse_contacts(response.headers(CONTACT))
    except BadMessage:  # it has said yes all the same
        contacts = []
    found = [each for each in contacts if is_same(each.uri, ours)] or contacts * (
        len(contacts) == 1
    )
    value = found[0].param(b"expires") if found else None
    if value is None or not value.isdigit():
        value = response.header(EXPIRES) or b""
    return seconds_in(value) if value.isdigit() else asked


def is_same(one: bytes, other: bytes) -> bool:
    """Whether two contacts name the same user at the same place."""
    try:
        a, b = parse_uri(one), parse_uri(other)
    except BadMessage:
        return False
    return (a.user, a.host, a.port or SIP_PORT) == (b.user, b.host, b.port or SIP_PORT)


def seconds_in(value: bytes) -> int:
    """A number of seconds, 0 for none; more than 32 bits are no time (RFC 3261 §20.19)."""
    value = value.strip()
    return int(value) if value.isdigit() and len(value) <= 10 else 0


def user_of(aor: str) -> str:
    """The user of an address of record."""
    return aor.partition(":")[2].rpartition("@")[0]
