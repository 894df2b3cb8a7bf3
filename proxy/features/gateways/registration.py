"""Outbound registration of trunks at carriers (RFC 3261 §10.2), with digest authentication."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple
from zlib import crc32

import orjson

from proxy.constants import SIP_PORT
from proxy.core.client_request import STATUS_TIMEOUT, UacRequest, noop_status_callback
from proxy.core.context import WorkerContext
from proxy.core.policy_errors import should_log_nth_error
from proxy.errors import BadMessage
from proxy.features.gateways.gateway_sets import Gateways
from proxy.features.gateways.trunk_auth import new_cnonce
from proxy.gateways import health
from proxy.gateways.gateway import REGISTRATION_FIELDS, GatewayEntry
from proxy.shm.gateway_table import (
    REGISTER_CSEQ_FIELD,
    REGISTERED_UNTIL_FIELD,
    REGISTRAR_ADDRESS_HASH_FIELD,
    REGISTRATION_ACCOUNT_HASH_FIELD,
    REGISTRATION_STATE_FIELD,
    GatewayTable,
)
from proxy.sip.address import Address
from proxy.sip.digest_client import AUTH_HEADERS_BY_STATUS, DigestClient
from proxy.sip.header_ids import CONTACT, EXPIRES
from proxy.sip.headers import parse_contacts
from proxy.sip.message import Message
from proxy.sip.uri import parse_uri
from proxy.transaction.layer import Transaction

# OpenSIPS' states of a registrant, by number.
(STATE_NOT_REGISTERED, STATE_REGISTERING, STATE_AUTHENTICATING, STATE_REGISTERED, STATE_REGISTER_TIMEOUT) = (
    0,
    1,
    2,
    3,
    4,
)
STATE_INTERNAL_ERROR, STATE_WRONG_CREDENTIALS, STATE_REGISTRAR_ERROR = 5, 6, 7
STATE_UNREGISTERING, STATE_AUTHENTICATING_UNREGISTER = 8, 9
REGISTRATION_STATE_NAMES = (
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
FAILED_REGISTRATION_STATES: Final = frozenset(
    {STATE_REGISTER_TIMEOUT, STATE_INTERNAL_ERROR, STATE_WRONG_CREDENTIALS, STATE_REGISTRAR_ERROR}
)
UNREGISTERING_STATES: Final = frozenset({STATE_UNREGISTERING, STATE_AUTHENTICATING_UNREGISTER})
_UNANSWERED_STATES: Final = frozenset(
    {STATE_REGISTERING, STATE_AUTHENTICATING, STATE_REGISTER_TIMEOUT, STATE_INTERNAL_ERROR}
)
_AUTH_FAILURE_STATUSES: Final = frozenset({401, 403, 407})
_STATUS_INTERVAL_TOO_BRIEF: Final = 423
# CSeq numbers reserved per registration, for retries after 401, 407 or 423
CSEQS_RESERVED_PER_REGISTRATION: Final = 8


class GatewayRegistration(NamedTuple):
    """An internal message in which the `timekeeper` process tells a worker to register a trunk at its carrier.

    `gateway.register` is the expiry to ask for, in seconds; 0 unregisters.
    """

    call_id: str
    cseq: int
    attempt_number: int  # counted since the last success
    gateway: GatewayEntry  # the gateway, including its registrar

    @classmethod
    def decode(cls, data: bytes) -> GatewayRegistration:
        """Decode the JSON message that tells this worker to register a trunk at its carrier."""
        call_id, cseq, name, attempt, *account = orjson.loads(data)
        entry = GatewayEntry(name, **dict(zip(REGISTRATION_FIELDS, account, strict=True)))
        return cls(call_id, cseq, attempt, entry)

    @property
    def as_json(self) -> bytes:
        """This trunk registration, encoded as JSON for the worker that is to send the REGISTER."""
        return orjson.dumps(
            (
                self.call_id,
                self.cseq,
                self.gateway.name,
                self.attempt_number,
                *self.gateway.outbound_registration_settings,
            )
        )

    @property
    def registrar_aor_and_contact(self) -> tuple[str, str, str]:
        """The registrar, AoR and contact that identify this binding."""
        return self.gateway.registrar, self.gateway.aor, self.gateway.contact

    @property
    def as_unregistration(self) -> GatewayRegistration:
        """A copy of this trunk registration with an expiry of 0, which unregisters the trunk."""
        return self._replace(gateway=self.gateway._replace(register=0))


class TrunkRegistration:
    """One outbound registration: a REGISTER and its retries after 401, 407 or 423."""

    def __init__(self, worker: WorkerContext, timekeeper_request: GatewayRegistration) -> None:
        self.worker = worker
        self.timekeeper_request = timekeeper_request
        self.gateway = entry = timekeeper_request.gateway
        self.retry_count = 0
        self.registrar_address_hash = 0  # of the server that has responded
        self.requested_expires_s = entry.register
        self.contact = entry.contact  # the URI at which we want to be called
        self.digest_client = DigestClient(entry.username.encode(), entry.password.encode())

    def send_register(self, addresses: tuple[Address, ...] = ()) -> None:
        """Send the trunk's REGISTER.

        If the gateway has several addresses, each new registration attempt uses the next address.

        A retry within one attempt, as after a challenge, passes the `addresses` that were resolved
        for the first REGISTER. It thus reaches the same server, which is the only one that accepts
        the nonce.
        """
        if self.gateway.register:
            self._store_state(STATE_AUTHENTICATING if self.digest_client.challenge_count else STATE_REGISTERING)
        else:
            self._store_state(
                STATE_AUTHENTICATING_UNREGISTER if self.digest_client.challenge_count else STATE_UNREGISTERING
            )
        branch_seed = f"{self.timekeeper_request.call_id} {self.current_cseq}".encode()
        request = _RegisterRequest(self.worker, "REGISTER", branch_seed, self.build_register, noop_status_callback)
        request.registration = self
        request.addresses, request.address_index = (addresses, self.timekeeper_request.attempt_number - 1)
        gateways = self.worker.features.get(Gateways)
        configured = None if gateways is None else gateways.gateway(self.gateway.name)
        our_name = b"" if configured is None else configured.advertised_hostport
        request.send_to(self.gateway.uri.encode(), self.gateway.socket.encode(), our_name)

    @property
    def current_cseq(self) -> int:
        """The CSeq number of the current REGISTER."""
        return self.timekeeper_request.cseq + self.retry_count

    def build_register(self, method: str, via: bytes, local_hostport: bytes) -> bytes:
        """Build the REGISTER request."""
        entry, call_id = self.gateway, self.timekeeper_request.call_id
        self.contact = entry.contact or f"sip:{_aor_user_part(entry.aor)}@{local_hostport.decode()}"
        registrar, tag = entry.registrar.encode(), call_id.partition("@")[0]
        cnonce = new_cnonce(self.worker.features[Gateways].random_float_function)
        lines = (
            f"REGISTER {entry.registrar} SIP/2.0\r\n",
            via.decode(),
            f"Max-Forwards: 70\r\nFrom: <{entry.third_party_registrant or entry.aor}>;tag={tag}\r\n"
            f"To: <{entry.aor}>\r\nCall-ID: {call_id}\r\nCSeq: {self.current_cseq} REGISTER\r\n"
            f"Contact: <{self.contact}>{entry.contact_params}\r\n"
            f"Expires: {self.requested_expires_s}\r\n",
            self.digest_client.authorization_headers(b"REGISTER", registrar, cnonce).decode(),
            "Content-Length: 0\r\n\r\n",
        )
        return "".join(lines).encode()

    def on_final_status(self, status: int, response: Message | None, addresses: tuple[Address, ...]) -> None:
        """Handle the final status of the trunk's REGISTER. `response` is None if none was received,
        as after a timeout.
        """
        if response is None:
            self.on_failure(STATE_REGISTER_TIMEOUT if status == STATUS_TIMEOUT else STATE_INTERNAL_ERROR, status)
        elif 200 <= status < 300:
            self._on_success(response)
        elif self.retry_count + 1 < CSEQS_RESERVED_PER_REGISTRATION and self._prepare_retry(response):
            self.retry_count += 1
            self.send_register(addresses)
        else:
            self.on_failure(
                STATE_WRONG_CREDENTIALS if status in _AUTH_FAILURE_STATUSES else STATE_REGISTRAR_ERROR, status
            )

    def _prepare_retry(self, response: Message) -> bool:
        """Prepare to resend a REGISTER after a digest challenge or a 423 Interval Too Brief.

        The challenge or the Min-Expires is taken from the response. Return False if a retry cannot
        succeed.
        """
        if response.status in AUTH_HEADERS_BY_STATUS:
            return self.gateway.username != "" and self.digest_client.accept_challenge(response)
        if response.status != _STATUS_INTERVAL_TOO_BRIEF:
            return False
        min_expires = max(map(_parse_delta_seconds, response.named(b"Min-Expires")), default=0)
        is_too_brief = 0 < self.requested_expires_s < min_expires
        self.requested_expires_s = max(self.requested_expires_s, min_expires)
        return is_too_brief

    def _on_success(self, response: Message) -> None:
        """Record a successful registration or unregistration from a 2xx response."""
        if not self.gateway.register:
            self._store_state(STATE_NOT_REGISTERED)
            return
        seconds = granted_expires(response, self.contact.encode(), self.requested_expires_s)
        if not seconds:
            self.on_failure(STATE_REGISTRAR_ERROR, response.status)
            return
        self._store_state(STATE_REGISTERED, self.worker.wall + seconds)

    def on_failure(self, new_registration_state: int, sip_status: int) -> None:
        """Record and log a failed registration.

        `new_registration_state` is the registration state to store, and `sip_status` is the SIP
        status to log. The retry is not scheduled here, but by the `timekeeper` process.
        """
        self._store_state(new_registration_state)
        if should_log_nth_error(self.timekeeper_request.attempt_number):
            self.worker.log.warning(
                "registration at gateway failed",
                gateway=self.gateway.name,
                status=sip_status,
                times=self.timekeeper_request.attempt_number,
            )

    def _store_state(self, state: int, expires_at: int = 0) -> None:
        """Store the trunk's registration state in the shared gateway table.

        The `reg_list` command reads it there, and so does the `timekeeper` process, which schedules
        the REGISTERs. A non-zero `expires_at` means success, which also counts as a passed health
        check. Nothing is stored if a newer registration of the gateway has started.
        """
        gateways = self.worker.features[Gateways]
        gateway = gateways.gateway(self.gateway.name)
        if (
            gateway is None
            or gateways.state_table.read_u32(gateway.state_table_row, REGISTER_CSEQ_FIELD)
            != self.timekeeper_request.cseq
        ):
            return
        gateways.state_table.write_u32(gateway.state_table_row, REGISTRATION_STATE_FIELD, state)
        if expires_at:
            gateways.state_table.write_u64(gateway.state_table_row, REGISTERED_UNTIL_FIELD, expires_at)
            gateways.state_table.write_u32(
                gateway.state_table_row, REGISTRAR_ADDRESS_HASH_FIELD, self.registrar_address_hash
            )
            now_ms = int(self.worker.now * 1_000)
            health.record_gateway_success(gateways.state_table, gateway.state_table_row, now_ms, self.worker.wall_ms)


class _RegisterRequest(UacRequest):
    """An outbound REGISTER that passes the whole final response to its `TrunkRegistration`."""

    registration: TrunkRegistration
    response: Message | None = None

    def on_response_received(self, client: Transaction, response: Message, now: float) -> None:
        """Keep the response to the REGISTER, so that `report_final_status` can pass it to the `TrunkRegistration`."""
        self.response = response
        self.registration.registrar_address_hash = _hash_address(client.address)
        super().on_response_received(client, response, now)

    def report_final_status(self, status: int) -> None:
        """Pass the final status and response to the registration, at most once."""
        if not self.is_finished:
            self.is_finished = True
            response = self.response
            message = response if response is not None and response.status == status else None
            self.registration.on_final_status(status, message, self.addresses)


def register_again_if_moved(
    table: GatewayTable, row: int, addresses: Iterable[Address], has_lost_address: bool
) -> None:
    """Have a trunk registered again if its registrar is not among the `addresses` that its name has changed to."""
    state, registrar = table.read_u32(row, REGISTRATION_STATE_FIELD), table.read_u32(row, REGISTRAR_ADDRESS_HASH_FIELD)
    if state == STATE_REGISTERED and registrar:
        has_moved = registrar not in map(_hash_address, addresses)
    else:
        has_moved = has_lost_address and (state == STATE_REGISTERED or state in _UNANSWERED_STATES)
    if has_moved:
        table.write_u64(row, REGISTRATION_ACCOUNT_HASH_FIELD, 0)  # the timekeeper treats it as a new account


def _hash_address(address: Address) -> int:
    return crc32(address.hostport)


def granted_expires(response: Message, our_contact: bytes, requested_s: int) -> int:
    """Return the expiry in seconds that the registrar granted for our contact.

    The response also lists other contacts. Some registrars rewrite ours, so a single contact is
    assumed to be ours.
    """
    try:
        contacts = parse_contacts(response.headers(CONTACT))
    except BadMessage:  # the registration succeeded anyway
        contacts = []
    contact_values = [contact for contact in contacts if _is_same_contact(contact.uri, our_contact)] or contacts * (
        len(contacts) == 1
    )
    value = contact_values[0].param(b"expires") if contact_values else None
    if value is None or not value.isdigit():
        value = response.header(EXPIRES) or b""
    return _parse_delta_seconds(value) if value.isdigit() else requested_s


def _is_same_contact(first_uri: bytes, second_uri: bytes) -> bool:
    """Return True if two contact URIs have the same user, host and port."""
    try:
        first, second = parse_uri(first_uri), parse_uri(second_uri)
    except BadMessage:
        return False
    return (first.user, first.host, first.port or SIP_PORT) == (second.user, second.host, second.port or SIP_PORT)


def _parse_delta_seconds(value: bytes) -> int:
    """Parse delta-seconds; return 0 if invalid or longer than 10 digits (RFC 3261 §20.19)."""
    value = value.strip()
    return int(value) if value.isdigit() and len(value) <= 10 else 0


def _aor_user_part(aor: str) -> str:
    """Return the user part of an address of record."""
    return aor.partition(":")[2].rpartition("@")[0]
