"""A UDP worker that is cut off from the network and from the node, and whose clock the simulation moves."""

from __future__ import annotations

import copy
import select
import tempfile
from collections.abc import Collection, Coroutine, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final, cast

from proxy.core.request import ServerRequest
from proxy.features.auth.authentication import Authentication
from proxy.features.auth.result_cache import RESULT_FOUND, CachedUserQueryResult
from proxy.features.auth.subscriber import has_ha1
from proxy.features.gateways.gateway_sets import Gateways
from proxy.features.home_nodes.forwarding import RegistrarNodeRouter
from proxy.features.media.anchoring import MediaAnchor
from proxy.features.sql_location.on_demand import OnDemandBindingLoader
from proxy.features.sql_location.sql_only import SqlOnlyLocationClient
from proxy.sip.credentials import Credentials
from proxy.sip.digest_algorithms import HASH_BY_ALGORITHM
from sipherd.explain.private_node import CollectingLog, create_context
from sipherd.explain.rollback import TableRollback
from sipherd.explain.selections import RecordingGateways
from sipherd.explain.services import Services
from sipherd.explain.snapshot import GatewayState, NodeSnapshot
from sipherd.testing.configured import respond_as_media_relay
from workers.runtime.child import ChildProcessContext
from workers.runtime.revision import ConfigRevision
from workers.udp.process import UdpWorker, build_registrar_node_router

_DNS_POLL_S: Final = 0.05
_GATEWAYS_RESOLVED_PER_TICK: Final = 100
_LONGEST_TIMER_S: Final = 400.0
_MAX_TIMER_ROUNDS: Final = 8


class _AnyPassword(Authentication):
    """Digest authentication that accepts every user who has a password. All other checks remain."""

    def verify_digest_response(
        self, request: ServerRequest, credentials: Credentials, subscriber_lookup_result: CachedUserQueryResult
    ) -> bool:
        """Return True if the user has a hash for one of the configured algorithms."""
        result, hashes = subscriber_lookup_result, (HASH_BY_ALGORITHM[each] for each in self.rules.algorithms)
        return result.lookup_status == RESULT_FOUND and any(has_ha1(result.encoded_rows, each) for each in hashes)

    def record_nonce_use(self, request: ServerRequest, credentials: Credentials, issued_ms: int) -> int:
        """Accept the nonce."""
        return 1


class Sandbox(UdpWorker):
    """A worker whose event loop never runs, so that its messages stay in the outbox.

    Its wall clock stands still at the time of the snapshot, so that no registration expires.
    """

    def __init__(
        self, context: ChildProcessContext, snapshot: NodeSnapshot, allowed: Collection[str], cleanup: ExitStack
    ) -> None:
        super().__init__(context)
        cleanup.callback(self.poller.close)
        cleanup.callback(self.resolver.close)
        self._snapshot = snapshot
        self.log = cast("CollectingLog", context.log)
        self.credentials_by_host: dict[str, str] = {}  # header lines that callers may reuse, by the host in From
        self.request: ServerRequest | None = None  # the last one that the policy has received
        self.loop.proxy_core.policy = self._run_policy
        self.services = Services(self, allowed, cleanup)
        self._replace_features()
        self.advance_clock(self.worker_context.now)
        self.policy_tasks.run_start_handlers()
        self.run_services()
        self.withheld_at_start = [f"{operation} in on_start" for operation in self.services.withheld]
        self.error_at_start = self.log.find_error()
        self._rollback = TableRollback(context.tables)
        self.reset()

    def _setup_media_relays(self) -> None:
        super()._setup_media_relays()
        if (media := self.worker_context.features.get(MediaAnchor)) is not None:
            media.relay_client.datagram_sender = partial(respond_as_media_relay, media.relay_client)

    def _replace_features(self) -> None:
        features = self.worker_context.features
        features[OnDemandBindingLoader] = None
        if (auth := features.get(Authentication)) is not None:
            features[Authentication] = _AnyPassword(auth.rules, auth.nonce_issuer, auth.used_nonces, auth.user_lookup)
        gateway_count = sum(len(each.members) for each in features[Gateways].sets.values())
        for _ in range(1 + gateway_count // _GATEWAYS_RESOLVED_PER_TICK):
            self.run_services()
            self.gateways.tick()
        self.gateway_sets = features[Gateways] = RecordingGateways(features[Gateways])
        table = self.gateway_sets.state_table
        for name, state in self._snapshot.gateway_states.items():  # only now, because fake relays have been pinged
            state.write(table, table.find_or_allocate_row(name, self.worker_context.wall))

    def _run_policy(self, request: Any) -> Coroutine[Any, Any, None]:
        self.request = request
        return self.policy_script.on_request(request)

    def run_services(self) -> None:
        """Complete the pending DNS lookups, and the queries and HTTP requests that are allowed."""
        while self.services.run_next() or self.resolver.active_lookups:
            if self.resolver.active_lookups:
                for fd, events in self.poller.poll(_DNS_POLL_S):
                    self.resolver.process_ready_socket(fd, events != select.EPOLLOUT, bool(events & select.EPOLLOUT))
                self.resolver.process_timeouts()

    def advance_clock(self, now: float) -> None:
        """Set the monotonic clock and fire the timers that are due."""
        self.worker_context.set_time(now, self._snapshot.wall_ms)
        self.transaction_layer.timers.fire_due(now)

    def reset(self, has_live_dialog: bool = False) -> None:
        """Undo a call's effects, so that the next one meets the state of the snapshot."""
        worker, layer, gateways = self.worker_context, self.transaction_layer, self.gateway_sets
        for _ in range(_MAX_TIMER_ROUNDS):
            self.advance_clock(worker.now + _LONGEST_TIMER_S)
            if layer.timers.next_deadline() is None:
                break
        for selection in gateways.selections:
            for gateway in selection.selector.tried_gateways:
                state = self._snapshot.gateway_states.get(gateway.name_bytes) or GatewayState()
                state.write(gateways.state_table, gateway.state_table_row)
        if (sql_only := worker.features.get(SqlOnlyLocationClient)) is not None:
            sql_only.expire_fetched_records(worker.now)
        self._rollback.undo_call(has_live_dialog)
        self.services.discard_queued()
        gateways.active_call_estimates.clear()
        worker.policy_error_counter.count_by_signature.clear()  # only a first occurrence is always logged
        self.request, self.log.events, layer.outbox, gateways.selections = None, [], [], []


@contextmanager
def open_sandbox(snapshot: NodeSnapshot, revision: ConfigRevision, allowed: Collection[str] = ()) -> Iterator[Sandbox]:
    """Load a policy and its settings into a sandbox. `allowed` lists the values of `--allow`."""
    with ExitStack() as cleanup:
        directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="sipherd-explain-")))
        context = create_context(snapshot, revision, directory, cleanup)
        sandbox = Sandbox(context, snapshot, allowed, cleanup)
        for file in directory.iterdir():  # they stay mapped, and a killed process leaves none behind
            file.unlink()
        clustered, worker = copy.copy(context), sandbox.worker_context
        clustered.config = revision.config
        worker.features[RegistrarNodeRouter] = build_registrar_node_router(clustered, worker.branch_and_route_signer)
        yield sandbox
