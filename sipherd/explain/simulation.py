"""Plays the caller and the callees of one call. Every callee fails, which reveals the whole failover order."""

from __future__ import annotations

import random
import sys
from collections.abc import Collection
from dataclasses import dataclass, field
from types import FrameType
from typing import Any, Final, NamedTuple

import orjson

from proxy.api.public.rate import Rate, find_public_rate
from proxy.core.branch import Branch
from proxy.core.proxy_request import ProxyRequest
from proxy.core.request import ServerRequest
from proxy.dialog.billing.call_detail import format_forwards
from proxy.dialog.billing.default_cause import default_cause
from proxy.dialog.encoding.optional_fields import FORWARDS_FIELD
from proxy.dialog.feature_state.recording import load_recording
from proxy.errors import SipherdError
from proxy.features.policy_tools.services import PolicyServices
from proxy.limits.causes import CAUSES
from proxy.registrar.lookup import Target
from proxy.sip.address import Address
from proxy.sip.message import Message, parse
from proxy.sip.patching import build_response
from sipherd.explain.calls import Call, describe_address
from sipherd.explain.sandbox import Sandbox
from sipherd.explain.selections import Selection
from sipherd.testing.policy_kit import credentials, is_digest_challenge

_MAX_STEPS: Final = 2_000
_MAX_REUSED_CHALLENGES: Final = 10_000
_MAX_LINES: Final = 1_000
_MAX_INVITES_OF_CALLER: Final = 3  # a second challenge may name another realm


class Attempt(NamedTuple):
    """One destination of a call."""

    step: int
    """The position in the failover order, from 1. Parallel branches have the same."""
    kind: str
    """`gateway`, `phone`, `uri` or `push`."""
    name: str
    address: str = ""
    invite: Message | None = None
    origin: str = ""
    """The gateway set or routing rule."""
    balanced: tuple[str, ...] = ()
    """The gateways that could as well have this position."""
    forwarded_by: str = ""
    """The user who has forwarded the call to this destination, and pays for it."""
    rate: Rate | None = None
    """The row of the gateway's rate deck."""


class PolicyLine(NamedTuple):
    """A line of the policy that has run, after the failure of `failed_steps` steps."""

    file: str
    line: int
    failed_steps: int


@dataclass
class Outcome:
    """The result of routing one simulated call."""

    attempts: list[Attempt] = field(default_factory=list)
    skipped: dict[str, str] = field(default_factory=dict)
    """The reason, by gateway."""
    status: int = 0
    """The caller's final response once all attempts have failed; 0 if there is none."""
    reason: str = ""
    cause: str = ""
    redirects: tuple[str, ...] = ()
    recorders: str = ""
    """The gateway set that would record the call."""
    account: str = ""
    forwards: list[dict[str, Any]] = field(default_factory=list)
    """As in the CDR."""
    error: str = ""
    withheld: list[str] = field(default_factory=list)
    is_undetermined: bool = False
    lines: list[PolicyLine] = field(default_factory=list)
    log: list[tuple[str, dict[str, object]]] = field(default_factory=list)


def simulate_call(sandbox: Sandbox, call: Call, serial: int = 1, traced_files: Collection[str] = ()) -> Outcome:
    """Route a call. With `traced_files`, also record the lines that run in them, and the skipped gateways.

    Calls with the same `serial` have the same Call-ID, and their policies get the same random numbers.
    """
    simulation, previous_tracer = _Simulation(sandbox, call, serial, traced_files), sys.gettrace()
    sys.settrace(simulation.on_trace_event if traced_files else previous_tracer)
    try:
        simulation.run()
    finally:
        sys.settrace(previous_tracer)
    outcome = simulation.complete_outcome()
    sandbox.reset(has_live_dialog=outcome.status < 300 and not outcome.is_undetermined)
    return outcome


class _Simulation:
    def __init__(self, sandbox: Sandbox, call: Call, serial: int, traced_files: Collection[str]) -> None:
        self._sandbox, self._call, self._serial, self._traced_files = sandbox, call, serial, traced_files
        self._outcome = Outcome()
        self._cseq = self._step = 0
        # Like a phone, a replay reuses a challenge. An anonymous caller's From does not determine the realm.
        is_reusable = call.reuses_challenge and call.username and "anonymous" not in call.from_uri.lower()
        self._host = call.from_uri.partition("@")[2] if is_reusable else ""
        self._targets: list[Target] = []
        worker = sandbox.worker_context
        self._listener = worker.server_identity.find_compatible_listener(call.source, call.listener)
        if self._listener < 0:
            raise SipherdError(f"no listener has the transport and IP version of {describe_address(call.source)}")
        offset_ms = 0 if call.unix_time is None else round(1_000 * call.unix_time) - worker.wall_ms
        worker.features[PolicyServices].clock_offset_ms = offset_ms

    def on_trace_event(self, frame: FrameType, event: str, _argument: object) -> Any:
        """Record a line of the policy; see `sys.settrace`."""
        if frame.f_code.co_filename not in self._traced_files:
            return None
        lines, line = self._outcome.lines, PolicyLine(frame.f_code.co_filename, frame.f_lineno, self._step)
        if event == "line" and lines[-1:] != [line] and len(lines) < _MAX_LINES:
            lines.append(line)
        return self.on_trace_event

    def run(self) -> None:
        """Exchange messages until the caller has a final response, or the policy waits for something withheld."""
        sandbox, outcome, layer = self._sandbox, self._outcome, self._sandbox.transaction_layer
        self._send_invite(sandbox.credentials_by_host.get(self._host, ""))
        for _ in range(_MAX_STEPS):
            sandbox.run_services()
            if layer.outbox or sandbox.services.push_count:
                self._receive_messages()
            elif outcome.status or (deadline := layer.timers.next_deadline()) is None:
                return
            elif sandbox.services.withheld:
                outcome.is_undetermined = True
                return
            else:
                sandbox.advance_clock(max(deadline, sandbox.worker_context.now))
        outcome.error = f"step {_MAX_STEPS}: the call has no end"

    def _send_invite(self, template: str) -> None:
        authorization = template.replace("<uri>", self._call.request_uri).replace("<user>", self._call.username)
        self._cseq += 1
        self._outcome.lines.clear()
        random.seed(self._serial)
        invite = self._call.build_invite(self._serial, self._cseq, authorization)
        self._sandbox.loop.proxy_core.receive(invite, self._call.source, self._listener)

    def _receive_messages(self) -> None:
        sandbox, attempts = self._sandbox, self._outcome.attempts
        outbox, sandbox.transaction_layer.outbox = sandbox.transaction_layer.outbox, []
        attempts += [Attempt(self._step + 1, "push", "push notification")] * sandbox.services.push_count
        sandbox.services.push_count = 0
        failures = []
        for data, address, listener, transaction in outbox:
            if data.startswith(b"INVITE ") and transaction and isinstance(transaction.transaction_user, Branch):
                invite, branch = parse(data), transaction.transaction_user
                target, request = branch.target, getattr(branch.fork, "owner", None)  # a parallel forward has its own
                if target not in self._targets:  # else it is a further address of the same host name
                    self._targets.append(target)
                    attempt = self._describe_attempt(request, invite, target, address)
                    attempts.append(attempt._replace(forwarded_by=_find_forwarding_user(request)))
                status = (480, b"Temporarily Unavailable") if target.aor else (503, b"Service Unavailable")
                failures.append((build_response(invite, *status, b"callee"), address, listener))
            elif data.startswith(b"SIP/2.0 ") and not data.startswith(b"SIP/2.0 1"):
                self._on_final_response(parse(data))
        self._step = attempts[-1].step if attempts else 0
        for failure in failures:
            sandbox.loop.proxy_core.receive(*failure)

    def _describe_attempt(
        self, request: ServerRequest | None, invite: Message, target: Target, destination: Address
    ) -> Attempt:
        step, address, gateways = self._step + 1, describe_address(destination), self._sandbox.gateway_sets
        for gateway_target, name in _list_gateway_branches(request) if gateways.selections else ():
            if gateway_target is target:
                selection = _find_selection(gateways.selections, name.decode())
                origin, balanced = gateways.describe_origin(selection.members), selection.find_balanced(name.decode())
                rate = find_public_rate(request, name.decode()) if isinstance(request, ProxyRequest) else None
                return Attempt(step, "gateway", name.decode(), address, invite, origin, tuple(balanced), rate=rate)
        if target.aor:
            return Attempt(step, "phone", target.aor.decode(errors="replace"), address, invite)
        host = (target.next_hop or target.uri).partition(b":")[2].rpartition(b"@")[2]
        return Attempt(step, "uri", host.decode(errors="replace"), address, invite)

    def _on_final_response(self, response: Message) -> None:
        call, outcome = self._call, self._outcome
        if response.cseq != self._cseq:  # a retransmitted challenge
            return
        if call.username and self._cseq < _MAX_INVITES_OF_CALLER and is_digest_challenge(response):
            template = credentials(response, "INVITE", "<uri>", "<user>", "")  # the sandbox accepts any digest
            if self._host and self._cseq == 1 and len(self._sandbox.credentials_by_host) < _MAX_REUSED_CHALLENGES:
                self._sandbox.credentials_by_host[self._host] = template
            self._send_invite(template)
            return
        outcome.status, outcome.reason = response.status, response.reason.decode(errors="replace")
        if 300 <= response.status < 400:
            outcome.redirects = tuple(value.decode(errors="replace") for value in response.named(b"Contact"))

    def complete_outcome(self) -> Outcome:
        """Add what the worker knows about the call to the outcome, and return it."""
        sandbox, outcome, request = self._sandbox, self._outcome, self._sandbox.request
        outcome.withheld = [*sandbox.withheld_at_start, *sandbox.services.withheld]
        outcome.is_undetermined |= bool(sandbox.withheld_at_start)
        outcome.log = [*sandbox.log.events]
        outcome.error = sandbox.log.find_error() or outcome.error or sandbox.error_at_start
        if request is not None:
            outcome.account = (request.forwarding.authenticated_caller or b"").decode(errors="replace")
            if (dialog := request.forwarding.dialog) is not None:
                outcome.forwards = orjson.loads(format_forwards(dialog.get_optional_field(FORWARDS_FIELD)))
                if recording := load_recording(dialog):
                    outcome.recorders = recording.gateway_set.decode()
            if not outcome.attempts and (request.failure_cause or request.rejected_by):
                cause = CAUSES.get(request.failure_cause or default_cause(request.rejected_by, outcome.status))
                outcome.cause = "" if cause is None else cause.text
        if self._traced_files:
            invited = {attempt.name for attempt in outcome.attempts}
            started = {name for _, name in _list_gateway_branches(request)}
            outcome.skipped = dict(sandbox.gateway_sets.find_skipped(sandbox.worker_context, invited, started))
        return outcome


def _find_forwarding_user(request: ServerRequest | None) -> str:
    user = None if request is None else request.forwarded_by
    return "" if user is None else user.aor.decode(errors="replace")


def _list_gateway_branches(request: ServerRequest | None) -> list[tuple[Target, bytes]]:
    return [] if request is None else request.forwarding.gateways_tried or []


def _find_selection(selections: list[Selection], gateway: str) -> Selection:
    """Return the latest `relay_to` whose set has a gateway. Those of parallel forwards run at the same time."""
    fitting = [each for each in selections if any(member.name == gateway for member in each.members.members)]
    return (fitting or selections)[-1]
