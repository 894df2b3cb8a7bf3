"""The choice among the recorders of a gateway set, and the way of an INVITE to one of them."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from proxy.constants import TCP, UDP, VIA_BRANCH_MAGIC_COOKIE
from proxy.core.branch_states import CALLING
from proxy.core.client_request import STATUS_TIMEOUT, UacRequest
from proxy.core.context import WorkerContext
from proxy.core.proxy_request import ProxyRequest
from proxy.dialog.feature_state.recording import RecordingState
from proxy.features.b2bua.refer import derive_dialog_key_for_new_call
from proxy.features.gateways.failover import Gateways, relay_to
from proxy.features.gateways.gateway_sets import FailoverTimeouts
from proxy.features.gateways.health_check import build_options_ping
from proxy.features.gateways.results import STATUS_UNAVAILABLE
from proxy.features.uac.dialog_client import OneShotCallback
from proxy.gateways.gateway import Gateway
from proxy.gateways.routes import Routes
from proxy.shm.gateway_table import LAST_RESPONSE_AT_FIELD
from proxy.sip.uri import parse_uri

# A large INVITE is retried over TCP if UDP gets no response, but only briefly while another recorder is waiting.
_TCP_ATTEMPT_S: Final = 1.5
_BRIEF_TCP_ATTEMPT_S: Final = 0.4
# A working recorder sends 100 Trying within 200 ms (RFC 3261 §17.2.1). The next one must record within three seconds.
_FIRST_RESPONSE_TIMEOUT_S: Final = 2.5
_DEFAULT_TIMEOUT_S: Final = FailoverTimeouts().response_timeout


class SetsWithoutReinviteChecks(frozenset[str]):
    """The names of the gateway sets with `reinvite_checks = false`, in `worker.features`."""


class RecorderSet:
    """One call's view of the recorders that it may use."""

    def __init__(self, worker: WorkerContext) -> None:
        self._worker = worker
        self._selected: list[Gateway] = []  # the order for the next INVITE, because a set's order may be random
        self._unreachable_at_ms: dict[bytes, int] = {}  # by name, on the monotonic clock
        self.invited_name = b""  # of the recorder that the last INVITE has gone to, once that has its result

    def list_candidates(self, state: RecordingState, excluded: bytes = b"") -> list[Gateway]:
        """Return the recorders that have not failed in this round, in the order of their set."""
        gateways, failed = self._worker.features.get(Gateways), [*state.failed_recorders.splitlines(), excluded]
        members = None if gateways is None else gateways.sets.get(state.gateway_set.decode())
        if gateways is None or members is None:
            return []
        selector = gateways.create_gateway_selector(members, self._worker, None, "")
        ordered = iter(partial(selector.next_gateway, self._worker.wall_ms), None)
        return [each for each in ordered if each.name_bytes not in failed]

    def timeout_s(self, state: RecordingState) -> float:
        """Return the set's `silence` setting."""
        gateways = self._worker.features.get(Gateways)
        return 0.0 if gateways is None else gateways.get_timeouts(state.gateway_set.decode()).response_timeout

    def allows_early_failover(self, state: RecordingState) -> bool:
        """Return True if a silent recorder may be replaced before `silence`, because the operator has not raised it."""
        return self.timeout_s(state) <= _DEFAULT_TIMEOUT_S

    def allows_reinvite_checks(self, state: RecordingState) -> bool:
        """Return the set's `reinvite_checks` setting. A group in a table, named like `set:1`, has that of `set`."""
        names = self._worker.features.get(SetsWithoutReinviteChecks)
        return not names or state.gateway_set.decode().partition(":")[0] not in names

    def probe(self, name: bytes, call_key: bytes, on_result: Callable[[bool], None]) -> None:
        """Send a recorder an OPTIONS outside any dialog. `on_result` gets True if the recorder itself responds."""
        if (gateway := self._find_gateway(name)) is None:
            on_result(False)
            return
        seed = b"recorder probe %b %d" % (call_key, self._worker.wall_ms)
        token = self._worker.branch_and_route_signer.via_branch_for_own_request(seed)
        key = derive_dialog_key_for_new_call(call_key, token.removeprefix(VIA_BRANCH_MAGIC_COOKIE))

        def on_status(status: int) -> None:
            on_result(status not in (0, STATUS_TIMEOUT, STATUS_UNAVAILABLE))

        build = partial(build_options_ping, gateway.uri, key.partition(b"\0")[0])
        request = UacRequest(self._worker, "OPTIONS", seed, build, on_status)
        request.send_to(gateway.uri, gateway.socket, gateway.advertised_hostport)

    def select_host(self, state: RecordingState) -> str:
        """Select the recorder for the next INVITE, and return the host of its URI; empty if there is none."""
        self._selected = self._selected or self.list_candidates(state)
        return self.find_host(self._selected[0].name_bytes) if self._selected else ""

    def find_host(self, name: bytes) -> str:
        """Return the host of a recorder's URI; empty if the recorder has been removed."""
        gateway = self._find_gateway(name)
        return "" if gateway is None else parse_uri(gateway.uri).host.decode("latin-1")

    def _find_gateway(self, name: bytes) -> Gateway | None:
        gateways = self._worker.features.get(Gateways)
        return None if gateways is None else gateways.gateway(name.decode())

    def note_unreachable(self, name: bytes) -> None:
        """Remember that a recorder has not responded, so that `has_recorder_returned` watches it."""
        self._unreachable_at_ms[name] = int(self._worker.now * 1_000)

    def has_recorder_returned(self) -> bool:
        """Return True if an unreachable recorder has since responded to a health check or to another call."""
        for name, failed_at_ms in self._unreachable_at_ms.items():
            if (gateway := self._find_gateway(name)) is not None:
                table = self._worker.features[Gateways].state_table
                if table.read_u64(gateway.state_table_row, LAST_RESPONSE_AT_FIELD) > failed_at_ms:
                    return True
        return False

    async def route_invite(self, state: RecordingState, request: ProxyRequest) -> None:
        """Route the INVITE to one recorder, which must answer within the response timeout of its set."""
        candidates = self._selected or self.list_candidates(state)
        routes, timeout_s = Routes(candidates), self.timeout_s(state)
        routes.set_name = state.gateway_set.decode()
        self._selected, self.invited_name = [], b""
        if self.has_recorder_returned():
            self._unreachable_at_ms.clear()
        if not routes:
            request.reply(503)
            return
        # Once all recorders have failed in turn, a slow one is better than none.
        if len(candidates) > 1 and not state.failure_count and self.allows_early_failover(state):
            time_out = OneShotCallback(partial(_time_out_if_silent, request))
            self._worker.transaction_layer.timers.start(self._worker.now, _FIRST_RESPONSE_TIMEOUT_S, time_out, 0)
        result = await relay_to(request, routes, None, 1, (), timeout_s + _TCP_ATTEMPT_S, timeout_s)
        self.invited_name = result.tried[0].name_bytes if result.tried else b""
        if result.tried and result.gateway is None and result.response is None:
            self.note_unreachable(self.invited_name)


def _time_out_if_silent(request: ProxyRequest) -> None:
    """End an INVITE's current attempt if that has not even had a provisional response."""
    fork = request.fork
    if fork is None or not fork.branches or fork.branches[-1].state != CALLING or fork.branches[-1].is_timed_out:
        return
    silent, worker = fork.branches[-1], request.worker
    fork.on_response_timeout(silent, worker.now)
    if [each.destination.transport for each in (silent, fork.branches[-1]) if each.destination] == [UDP, TCP]:
        time_out = OneShotCallback(partial(_time_out_if_silent, request))
        worker.transaction_layer.timers.start(worker.now, _BRIEF_TCP_ATTEMPT_S, time_out, 0)
