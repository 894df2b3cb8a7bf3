"""Tests a policy without a network or a server: inject requests, inspect what is sent.

    kit = PolicyKit("routing.py", domains=["example.com"])
    kit.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060")
    trying, invite = kit.request("INVITE", "sip:bob@example.com")
    kit.answer(invite, 486)

With a configuration file, its domains, authentication, gateways, limits and media relays all apply.
Data that would come from the database is passed as arguments:

    kit = PolicyKit(settings="sipherd.toml", users={"alice": "secret"})
    kit = PolicyKit("routing.py", settings="sipherd.toml", gateways={"lb:1": {"members": {...}}})

The clock only moves with `advance`. docs/policy.md has a complete example.
"""

from __future__ import annotations

import hashlib
import re
import shutil
import tempfile
import textwrap
import weakref
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any, Final

import orjson

from proxy.constants import SIP_PORT, TRANSPORT_NAMES, UDP
from proxy.errors import BadMessage, SipherdError
from proxy.features.auth.address_groups import AddressGroups
from proxy.features.policy_tools.services import PolicyServices
from proxy.shm.policy_events import encode_event_json
from proxy.sip.address import Address
from proxy.sip.grammar import as_bytes
from proxy.sip.header_ids import CONTACT, FROM, RECORD_ROUTE, TO, VIA
from proxy.sip.headers import parse_contacts
from proxy.sip.message import Message, parse
from proxy.sip.patching import build_ack, build_cancel
from proxy.sip.uri import parse_uri
from sipherd.testing.configured import (
    FakePolicyCounters,
    fake_worker_options,
)
from sipherd.testing.fake_worker import (
    FakeWorker,
    Sent,
    address,
    get_default_config,
)
from sipherd.testing.kit_services import KitServices
from workers.policy.policy_script import load_policy
from workers.settings.file import load_config
from workers.settings.gateways import GatewaySetSettings
from workers.settings.sections import Config
from workers.settings.service import ServiceSettings
from workers.settings.storage import DialogSettings
from workers.system.iso_times import parse_iso_time

CALLER = "192.0.2.1:5060"
Headers = Mapping[str, str]


DIALOG_CAPACITY: Final = 1_000  # dialog capacity in tests, regardless of the configured one
_DIGEST_PARAM_PATTERN: Final = re.compile(rb'(\w+)=("[^"]*"|[^,]*)')


def is_digest_challenge(response: Message) -> bool:
    """Return True for a digest challenge; a policy may also send 401 or 407 without one."""
    header = {401: b"WWW-Authenticate", 407: b"Proxy-Authenticate"}.get(response.status)
    return header is not None and bool(response.named(header))


def credentials(challenge: Message, method: str, uri: str, user: str, password: str, nc: int = 1) -> str:
    """Build the Authorization or Proxy-Authorization header line that responds to the 401 or 407
    `challenge` (RFC 7616). MD5 is used if the challenge offers it. `nc` is the nonce count.
    """
    name = "Authorization" if challenge.status == 401 else "Proxy-Authorization"
    header = b"WWW-Authenticate" if challenge.status == 401 else b"Proxy-Authenticate"
    offers = [
        {field: raw_value.strip(b'"') for field, raw_value in _DIGEST_PARAM_PATTERN.findall(value)}
        for value in challenge.named(header)
    ]
    offer = next((item for item in offers if item.get(b"algorithm", b"MD5") == b"MD5"), offers[0])
    realm, nonce = offer[b"realm"].decode(), offer[b"nonce"].decode()
    algorithm = offer.get(b"algorithm", b"MD5").decode()
    qop = offer.get(b"qop", b"").partition(b",")[0].decode()
    digest = partial(_hex_digest, algorithm.removesuffix("-sess"))
    ha1, ha2 = digest(f"{user}:{realm}:{password}"), f"{method}:{uri}"
    if algorithm.endswith("-sess"):
        ha1 = digest(f"{ha1}:{nonce}:kit")
    if qop == "auth-int":
        ha2 += f":{digest('')}"  # there is no body
    # RFC 2617 §3.2.2 forbids these parameters unless the challenge offers qop.
    qop_values, qop_params = f"{nc:08x}:kit:{qop}:", f'qop={qop}, nc={nc:08x}, cnonce="kit", '
    response = digest(f"{ha1}:{nonce}:{qop and qop_values}{digest(ha2)}")
    return (
        f'{name}: Digest username="{user}", realm="{realm}", nonce="{nonce}", uri="{uri}", '
        f'algorithm={algorithm}, {qop and qop_params}response="{response}"'
    )


def _hex_digest(algorithm: str, text: str) -> str:
    """Return the hex digest of `text` with one of the RFC 8760 algorithms."""
    name = {"SHA-256": "sha256", "SHA-512-256": "sha512_256"}.get(algorithm, "md5")
    return hashlib.new(name, text.encode(), usedforsecurity=False).hexdigest()


def _dialog_settings_for_test(
    settings: DialogSettings, profiles: Sequence[str] | None, is_needed: bool
) -> DialogSettings | None:
    """Return the dialog settings for a test, or None if dialog tracking is off. Tracking is on if
    `settings` enable it, if `profiles` is given, or if `is_needed` is True because another feature
    depends on it.
    """
    options: dict[str, object] = {"capacity": DIALOG_CAPACITY}
    if profiles is not None:
        options["profiles"] = tuple(dict.fromkeys([*profiles, *settings.profiles]))  # such as those of `[service]`
    is_enabled = settings.enabled or is_needed or profiles is not None
    return settings.model_copy(update=options) if is_enabled else None


def _load_test_config(settings: str | Path | None, service: Mapping[str, Any] | None) -> Config:
    config = get_default_config() if settings is None else load_config(Path(settings))
    if service is None:
        return config
    with_service = config.model_copy(update={"service": ServiceSettings.model_validate(service)})
    return with_service.add_what_the_service_needs()


def _add_arguments(config: Config, gateways: Mapping[str, Mapping[str, Any]], has_users: bool) -> Config:
    """Return a configuration with further gateway sets, and with authentication if the test has users."""
    sets = config.gateways | {name: GatewaySetSettings.model_validate(each) for name, each in gateways.items()}
    auth = config.auth.model_copy(update={"enabled": config.auth.enabled or has_users})
    return config.model_copy(update={"gateways": sets, "auth": auth})


def _build_datagram(head: list[str], body: bytes | str) -> bytes:
    """Join header lines, Content-Length and a body into a datagram."""
    data = as_bytes(body)
    return as_bytes("\r\n".join([*head, f"Content-Length: {len(data)}", "", ""])) + data


class PolicyKit:
    """Test harness that runs a policy in a simulated proxy and plays the user agents.

    `web.answers["http://..."] = (200, b"...")` sets the result of an HTTP lookup;
    `database.script("CREATE TABLE ...; INSERT ...")` fills the database that the policy queries.
    `users.settings["bob@example.com"] = {...}` sets the stored settings of a user, and shows what `change` stored.
    Tasks really run, unless `tasks["name"] = function` sets a stand-in; `tasks.calls` lists their calls.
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
        service: Mapping[str, Any] | None = None,
    ) -> None:
        """Load a policy into a simulated proxy.

        `settings` is a configuration file; the other arguments add to it or override it. `names`
        maps DNS host names to addresses with ports. `users` maps "name@domain", or a name for every
        domain, to a password and enables authentication.
        `profiles` names per-value dialog profiles and enables dialog
        tracking. `gateways` defines gateway sets by name, as in [gateways], and also enables dialog
        tracking. `routes` lists the gateway names for each prefix, in order, as dr_rules does.
        `service` has the settings of [service].
        """
        config = _load_test_config(settings, service)
        policy = load_policy(Path(script or config.routing.script), config.service)
        config = _add_arguments(config, gateways or {}, has_users=users is not None or bool(policy.find_password))
        options: dict[str, Any] = {"gateway_sets": config.gateways} if settings is None else fake_worker_options(config)
        if domains is not None:
            options["domains"] = tuple(domain.encode() for domain in domains)
        if listeners is not None:
            options["listeners"] = tuple(listeners)
        directory = Path(tempfile.mkdtemp(prefix="sipherd-policy-"))
        self._finalizer = weakref.finalize(self, shutil.rmtree, directory, True)
        counters = FakePolicyCounters(None if settings is None else config.metrics.counters)
        has_settings = settings is not None or service is not None
        services = self._services = KitServices(config, directory, counters, routes or {}, has_settings)
        services.users.passwords.update(users or {})
        self.world = FakeWorker(
            directory,
            policy,
            names={
                name.encode(): tuple(address(item) for item in addresses) for name, addresses in (names or {}).items()
            },
            dialogs=_dialog_settings_for_test(config.dialog, profiles, gateways is not None),
            config=config,
            services=services,
            **options,
        )
        self.users, self.web, self.database = services.users, services.web, services.database
        self.tasks, self.banned = services.tasks, services.bans
        self._address_table_rows: list[list[bytes | None]] = []
        self._dialplan_rows: list[list[bytes | None]] = []
        self._request_serial = 0
        self._callees_by_call_id_and_port: dict[tuple[bytes, int], list[tuple[bytes, bytes]]] = {}
        self._sent_invites: list[tuple[Message, Address, int]] = []

    # -- test set-up ----------------------------------------------------------------------------

    def register(self, aor: str, contact: str, *, source: str = "", q: str = "", path: str = "") -> None:
        """Add a binding to the location table without running the policy."""
        lines = [f"Contact: <{contact}>" + (f";q={q}" if q else ""), "Expires: 3600"]
        lines += [f"Path: {path}", "Supported: path"] if path else []
        domain = aor.rpartition("@")[2]
        source_address = source or parse_uri(contact.encode()).hostport.decode()
        if ":" not in source_address.rpartition("]")[2]:
            source_address += f":{SIP_PORT}"
        message = parse(self._build_request("REGISTER", f"sip:{domain}", aor, aor, source_address, lines))
        worker = self.world.worker
        listener = worker.server_identity.listeners[0].hostport
        result = worker.registrar.save(message, address(source_address), listener, worker.wall_ms)
        if result.status != 200:
            raise SipherdError(f"{contact} cannot be registered: {result.reason.decode()}")

    def set_time(self, when: datetime | str) -> None:
        """Set what `now()` returns, as a datetime or in ISO 8601; without a time zone, it is UTC.

        `advance` moves it on. The jump itself expires no registration and fires no timer.
        """
        moment = parse_iso_time(when) if isinstance(when, str) else when
        unix_ms = round(1_000 * moment.replace(tzinfo=moment.tzinfo or UTC).timestamp())
        self.world.worker.features[PolicyServices].clock_offset_ms = unix_ms - self.world.worker.wall_ms

    def add_address(self, group: int, network: str, *, info: str = "", port: int = 0) -> None:
        """Add a row to the `address` table: a network such as 192.0.2.0/24, or one address."""
        ip, _, mask = network.partition("/")
        bits = mask or ("128" if ":" in ip else "32")
        row = [str(group), ip, bits, str(port), "any", None, info]
        self._address_table_rows.append([None if item is None else item.encode() for item in row])
        self.world.worker.features[AddressGroups].replace_entries(self._address_table_rows)

    def add_trunk(
        self, user: str, *, addresses: Sequence[str] = (), contacts: Sequence[str] = (), numbers: Sequence[str] = ()
    ) -> None:
        """Make `user`, written as name@domain, a PBX account with source addresses, fixed contacts and numbers.

        A number that ends in `*` is a block. A user who is not in `users` is created without a password.
        """
        self._services.trunks.add(user, addresses, contacts, numbers)

    def add_rule(self, match: str, replacement: str = "", *, plan: int = 1, attrs: str = "") -> None:
        """Add a number translation rule to the simulated `dialplan` table. `match` is a regular
        expression, `replacement` is its substitution, and `plan` is the dial plan ID (`dpid`).
        """
        row = [str(plan), "0", "1", match, "0", match, replacement, None, "0", attrs]
        self._dialplan_rows.append([None if item is None else item.encode() for item in row])
        self.world.worker.features[PolicyServices].dialplan.replace_rules(self._dialplan_rows)

    def gateway(
        self, name: str, *, up: bool | None = None, enabled: bool | None = None, calls: int | None = None
    ) -> None:
        """Mark a gateway as up or down, enable or disable it, or set its number of calls."""
        self._services.gateways.set_gateway_state(name, up, enabled, calls)

    def set_rates(
        self,
        gateway: str,
        prices: Mapping[str, str | None],
        *,
        connection_fee: str = "0",
        increments: tuple[int, int] = (60, 60),
    ) -> None:
        """Give a gateway a rate deck with these prices per minute, such as `{"49": "0.012"}`. None blocks a prefix."""
        self._services.gateways.set_rates(gateway, prices, connection_fee, increments)

    # -- incoming messages ----------------------------------------------------------------------

    def receive(self, text: str | bytes, *, source: str = CALLER, listener: int = 0) -> list[Sent]:
        """Deliver a raw SIP message, as copied from a trace, and return what the proxy sends.

        For a str, the line endings and the final blank line are corrected.
        """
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
        body: bytes | str = b"",
        password: str = "",
        listener: int = 0,
    ) -> list[Sent]:
        """Send a well-formed out-of-dialog request and return what the proxy sends.

        With `password`, the request is repeated with credentials if it is challenged. Max-Forwards, From, To, Call-ID
        and CSeq in `headers` replace the kit's own.
        """
        lines = [f"{name}: {value}" for name, value in (headers or {}).items()]
        if method == "INVITE" and not any(name.lower() == "contact" for name in headers or {}):
            user = caller.partition(":")[2].partition("@")[0]
            lines.append(f"Contact: <sip:{user}@{source}>")
        data = self._build_request(method, uri, caller, to or uri, source, lines, body)
        sent = self.receive(data, source=source, listener=listener)
        if password and sent and is_digest_challenge(sent[-1].message):
            user = caller.partition(":")[2].partition("@")[0]
            lines.append(credentials(sent[-1].message, method, uri, user, password))
            data = self._build_request(method, uri, caller, to or uri, source, lines, body)
            sent = self.receive(data, source=source, listener=listener)
        return sent

    def answer(
        self, sent: Sent, status: int, reason: str = "", *, headers: Headers | None = None, body: bytes | str = b""
    ) -> list[Sent]:
        """Act as the callee: respond to `sent`, a request that the proxy has forwarded. Return the
        messages that the proxy sends as a result.

        Each callee of a call gets its own To tag, by port: `callee-5060`, then `callee-5060-2`.
        """
        request = sent.message
        to = (request.header(TO) or b"").decode()
        if not request.to_tag and status > 100:
            to += f";tag={self._callee_to_tag(request, sent.to)}"
        lines = [f"SIP/2.0 {status} {reason or 'Answer'}"]
        lines += [f"Via: {value.decode()}" for value in request.values(VIA)]
        lines += [f"Record-Route: {value.decode()}" for value in request.headers(RECORD_ROUTE)]
        lines += [f"From: {(request.header(FROM) or b'').decode()}", f"To: {to}"]
        lines += [f"Call-ID: {request.call_id.decode()}"]
        lines += [f"CSeq: {request.cseq} {request.method}"]
        lines += [f"{name}: {value}" for name, value in (headers or {}).items()]
        if 100 < status < 300 and not any(name.lower() == "contact" for name in headers or {}):
            lines.append(f"Contact: <{request.request_uri.decode()}>")
        return self._deliver(_build_datagram(lines, body), sent.to, sent.listener)

    def hang_up(self) -> list[Sent]:
        """Send a CANCEL for the last INVITE and return what the proxy sends."""
        invite, source, listener = self._sent_invites[-1]
        return self._deliver(build_cancel(invite), source, listener)

    def follow_up(self, answer: Sent, method: str, *, listener: int = 0) -> list[Sent]:
        """Send an in-dialog request, such as ACK or BYE, from the caller that got the 2xx `answer`."""
        message = answer.message
        routes = [value.decode() for value in message.values(RECORD_ROUTE)][::-1]
        target = parse_contacts(message.headers(CONTACT))[0].uri.decode()
        self._request_serial += 1
        cseq = message.cseq if method == "ACK" else message.cseq + self._request_serial
        lines = [
            f"{method} {target} SIP/2.0",
            build_via_line(answer.to, self._request_serial),
            "Max-Forwards: 70",
            *(f"Route: {route}" for route in routes),
            f"From: {(message.header(FROM) or b'').decode()}",
            f"To: {(message.header(TO) or b'').decode()}",
            f"Call-ID: {message.call_id.decode()}",
            f"CSeq: {cseq} {method}",
            "Content-Length: 0",
        ]
        text = "\r\n".join([*lines, "", ""])
        return self._send(text.encode(), answer.to, listener)

    def advance(self, seconds: float) -> list[Sent]:
        """Advance the clock, firing timers on time, and return what the proxy sends."""
        self.world.policy_events.run_start_handlers()
        return self._ack_failures(self.world.collect_sent_messages() + self.world.wait(seconds))

    def event(self, name: str, /, **data: object) -> list[Sent]:
        """Pass an event to the policy's `on_event` handlers and return what the proxy sends."""
        self.world.policy_events.run_start_handlers()
        self.world.policy_events.on_event(encode_event_json(name, self.world.worker.wall, 1, orjson.dumps(data)))
        return self.world.collect_sent_messages()

    # -- results --------------------------------------------------------------------------------

    def count(self, statistic: str) -> int:
        """Return the value of a statistic, such as `sipherd:policy_errors`."""
        group, _, name = statistic.partition(":")
        return self._services.counters[name] if group == "policy" else self.world.count(statistic)

    @property
    def log(self) -> list[str]:
        """The lines that the simulated proxy has logged, each as a string with the log message and its fields."""
        return [f"{event} {fields}" for _, event, fields in self.world.log.events]

    def _callee_to_tag(self, request: Message, destination: Address) -> str:
        """Return a To tag unique to each callee (RFC 3261 §8.2.6.2), even behind one address."""
        callees = self._callees_by_call_id_and_port.setdefault((request.call_id, destination.port), [])
        callee = (destination.host, request.request_uri)
        if callee not in callees:
            callees.append(callee)
        callee_index = callees.index(callee)
        return f"callee-{destination.port}-{callee_index + 1}" if callee_index else f"callee-{destination.port}"

    def _send(self, data: bytes, source: Address, listener: int) -> list[Sent]:
        """Deliver a request, remembering INVITEs for a later CANCEL or ACK."""
        if data.startswith(b"INVITE "):
            with suppress(BadMessage):  # a malformed INVITE gets neither CANCEL nor ACK
                self._sent_invites.append((parse(data), source, listener))
        return self._deliver(data, source, listener)

    def _deliver(self, data: bytes, source: Address, listener: int) -> list[Sent]:
        self.world.policy_events.run_start_handlers()
        if source.transport != UDP and not listener:
            listener = self.world.worker.server_identity.find_compatible_listener(source, 0)
        return self._ack_failures(self.world.deliver(data, source, listener))

    def _ack_failures(self, sent: list[Sent]) -> list[Sent]:
        """Send the caller's ACK for each INVITE failure response in `sent`, and return `sent`."""
        for datagram in sent:
            try:
                message = datagram.message
            except BadMessage:  # a 400 echoes the malformed headers
                continue
            if message.is_request or message.status < 300 or message.cseq_method != "INVITE":
                continue
            for invite, source, listener in self._sent_invites:
                if invite.branch == message.branch:
                    self.world.deliver(build_ack(invite, message), source, listener)
        return sent

    def _build_request(
        self, method: str, uri: str, caller: str, to: str, source: str, lines: list[str], body: bytes | str = b""
    ) -> bytes:
        self._request_serial += 1
        serial = self._request_serial
        default_headers = {
            "Max-Forwards": "70",
            "From": f"<{caller}>;tag=kit{serial}",
            "To": f"<{to}>",
            "Call-ID": f"kit-{serial}",
            "CSeq": f"{serial} {method}",
        }
        given_names = {line.partition(":")[0].lower() for line in lines}
        head = [
            f"{method} {uri} SIP/2.0",
            build_via_line(address(source), serial),
            *(f"{name}: {value}" for name, value in default_headers.items() if name.lower() not in given_names),
            *lines,
        ]
        return _build_datagram(head, body)


def build_via_line(sender: Address, branch_number: int) -> str:
    """Build the Via header line for a request from the address `sender`. `branch_number` makes the
    branch parameter unique.
    """
    transport, hostport = (TRANSPORT_NAMES[sender.transport].decode().upper(), sender.hostport.decode())
    return f"Via: SIP/2.0/{transport} {hostport};branch=z9hG4bK-kit-{branch_number};rport"


def as_datagram(text: str) -> bytes:
    """Convert a possibly indented message with LF line endings into a SIP datagram."""
    lines = textwrap.dedent(text).lstrip("\n").replace("\r\n", "\n")
    head, blank, body = lines.partition("\n\n")
    if not blank:
        head = head.rstrip("\n")
    return head.replace("\n", "\r\n").encode() + b"\r\n\r\n" + body.replace("\n", "\r\n").encode()
