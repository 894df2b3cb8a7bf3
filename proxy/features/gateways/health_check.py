"""Gateway health checks with OPTIONS pings, for gateways without call traffic."""

from __future__ import annotations

from functools import partial

from proxy.constants import ALLOW_HEADER_LINE, UDP
from proxy.core.client_request import UacRequest
from proxy.core.context import WorkerContext
from proxy.features.gateways.gateway_sets import Gateways
from proxy.features.gateways.results import (
    REASON_GATEWAY_HAS_NO_ADDRESS,
    REASON_NO_RESPONSE,
    REASON_UNREACHABLE,
    STATUS_UNAVAILABLE,
    log_gateway_state,
)
from proxy.gateways import health
from proxy.gateways.gateway import Gateway
from proxy.sip.address import Address
from proxy.transaction.timers import TimerOwner

_PROBE_TIMEOUT_S = 2.0  # seconds after which an OPTIONS counts as lost


class GatewayProber:
    """One worker's sender of the OPTIONS pings that check whether gateways are up.

    The `timekeeper` process decides when a gateway is pinged.
    """

    def __init__(self, worker: WorkerContext) -> None:
        self.worker = worker

    def send_options_ping(self, encoded_call_id_and_gateway: bytes) -> None:
        """Send an OPTIONS ping to a gateway. `encoded_call_id_and_gateway` holds the ping's Call-ID
        and the gateway's name, separated by a NUL byte.
        """
        call_id, _, name = encoded_call_id_and_gateway.partition(b"\0")
        gateways: Gateways | None = self.worker.features.get(Gateways)
        gateway = None if gateways is None else gateways.gateway(name.decode())
        if gateway is None:
            return
        _GatewayProbe(self.worker, gateway.name, call_id).send_options_ping(gateway)


class _GatewayProbe(TimerOwner):
    """One health check of a gateway: OPTIONS to each of its addresses until one responds."""

    def __init__(self, worker: WorkerContext, gateway_name: str, call_id: bytes) -> None:
        self.worker = worker
        self.gateway_name = gateway_name
        self.call_id = call_id
        self.is_done = False
        self.request: UacRequest | None = None

    def send_options_ping(self, gateway: Gateway, addresses: tuple[Address, ...] = (), address_index: int = 0) -> None:
        """Send an OPTIONS to one of the gateway's addresses and start the timeout."""
        build = partial(build_options_ping, gateway.definition.domain_uri.encode() or gateway.uri, self.call_id)
        branch_seed = b"%b %d" % (self.call_id, address_index)
        report = partial(self._on_result, address_index)
        self.request = UacRequest(self.worker, "OPTIONS", branch_seed, build, report)
        self.request.on_undeliverable = partial(self._on_result, address_index, STATUS_UNAVAILABLE, True)
        self.request.addresses, self.request.address_index = addresses, address_index
        self.worker.transaction_layer.timers.start(self.worker.now, _PROBE_TIMEOUT_S, self, address_index)
        self.request.send_to(gateway.uri, gateway.socket, gateway.advertised_hostport)

    def on_timer(self, timer: int, now: float) -> None:
        """Handle an OPTIONS ping that got no response; `timer` is the index of the address it went to."""
        self._on_result(timer, 0)

    def _on_result(self, address_index: int, status: int, is_undeliverable: bool = False) -> None:
        """Handle one address's result: try the next address or update the gateway's health.

        The statuses 408 and 503 may be locally generated.
        """
        gateways: Gateways | None = self.worker.features.get(Gateways)
        gateway = None if gateways is None else gateways.gateway(self.gateway_name)
        request = self.request
        if gateways is None or gateway is None or request is None:
            return
        if self.is_done or address_index != request.address_index:
            return
        is_alive = status not in (0, STATUS_UNAVAILABLE)
        # try the next address, as a call would (RFC 3263 §4.3)
        if not is_alive and address_index + 1 < len(request.addresses):
            self.send_options_ping(gateway, request.addresses, address_index + 1)
            return
        self.is_done = True
        if status == STATUS_UNAVAILABLE and request.addresses and request.client_transaction is None:
            return  # this node could not send it, as at the transaction limit
        dialogs = self.worker.dialog_tracker
        if not is_alive and dialogs is not None and dialogs.store.is_isolated():
            return  # the fault may be on this node, and its peers would adopt the result
        now_ms, wall_ms = int(self.worker.now * 1_000), self.worker.wall_ms
        if is_alive:
            has_changed = health.record_gateway_success(
                gateways.state_table, gateway.state_table_row, now_ms, wall_ms, True
            )
        elif is_undeliverable and _has_tried_to_connect(request):
            # A gateway that merely ignores OPTIONS still accepts connections, so this counts like a failed call.
            has_changed = health.record_gateway_failure(
                gateways.state_table, gateway.state_table_row, REASON_UNREACHABLE, wall_ms
            )
        else:
            reason = (
                REASON_NO_RESPONSE
                if request.client_transaction is not None or not status
                else REASON_GATEWAY_HAS_NO_ADDRESS
            )
            has_changed = health.record_gateway_failure(
                gateways.state_table, gateway.state_table_row, reason, wall_ms, True
            )
        if has_changed:
            log_gateway_state(self.worker, gateway)


def _has_tried_to_connect(request: UacRequest) -> bool:
    return request.client_transaction is not None and request.client_transaction.address.transport != UDP


def build_options_ping(uri: bytes, call_id: bytes, method: str, via: bytes, local_hostport: bytes) -> bytes:
    """Build the OPTIONS request of a health check."""
    return (
        b"%b %b SIP/2.0\r\n%bMax-Forwards: 70\r\nFrom: <sip:probe@%b>;tag=%b\r\nTo: <%b>\r\n"
        b"Call-ID: %b\r\nCSeq: 1 %b\r\nContact: <sip:%b>\r\n%bContent-Length: 0\r\n\r\n"
    ) % (
        method.encode(),
        uri,
        via,
        local_hostport.partition(b";")[0],
        call_id.partition(b"@")[0],
        uri,
        call_id,
        method.encode(),
        local_hostport,
        ALLOW_HEADER_LINE,
    )
