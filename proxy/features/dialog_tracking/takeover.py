"""Decides which worker owns each call in setup, and moves calls between owners (R22).

A call's setup state names its owner. A worker takes a call over when it starts, when its node
becomes active for the call's sharing tag, or when it receives a message of the call and has no
transaction for it. The former owner drops its fork silently when its node loses the virtual IP, or
at the latest when a timer makes it read the record.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

from proxy.constants import LOCAL_LISTENER
from proxy.core.fork import Fork
from proxy.core.proxy_core import ProxyCore
from proxy.core.proxy_request import make_request
from proxy.core.request import ServerRequest
from proxy.dialog.dialog import Dialog
from proxy.dialog.layout import (
    AT_ANSWERED,
    AT_DUE,
    AT_END_REASON,
    AT_STATE,
    SHARING_TAG,
    SOCKET,
)
from proxy.dialog.record import dialog_key, format_dialog_id, read_dialog_string
from proxy.dialog.states import DialogState, EndReason
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.features.dialog_tracking.replay import CallReplay
from proxy.features.dialog_tracking.setup_state import (
    SetupState,
    claim_setup_state,
    load_setup_state,
)
from proxy.shm.cluster_page import SharedClusterState
from proxy.shm.in_parts import iter_batches
from proxy.shm.words import get_u16, get_u32, get_u64
from proxy.sip.address import Address
from proxy.sip.message import Message, parse
from proxy.sip.scanner import hash_call_id
from proxy.transaction.states import TransactionState

SCAN_BATCH_ROWS: Final = 500
EARLY: Final = int(DialogState.EARLY)
MAX_OVERDUE_MS: Final = 32_000  # this long after its ring timeout, a caller has given up
FINAL_RESPONSE_REASONS: Final = (EndReason.FAILED, EndReason.CANCELLED)


class VirtualIpWatcher:
    """Drops one worker's unanswered INVITEs when the virtual IP that they came to has moved.

    `addresses` has the virtual IP of each sharing tag that follows one. `on_change` is called
    after any change of a tag, to resume the calls for which this node is now responsible.
    """

    def __init__(
        self,
        core: ProxyCore,
        cluster: SharedClusterState,
        addresses: Mapping[bytes, bytes],
        on_change: Callable[[], None],
    ) -> None:
        self.worker = core.worker
        self.cluster = cluster
        self.addresses = addresses
        self.on_change = on_change
        self.change_count = cluster.tag_change_count()
        self.active_epochs = self._read_active_epochs()

    def _read_active_epochs(self) -> dict[bytes, int]:
        cluster = self.cluster
        active = filter(cluster.is_active_for_tag, self.addresses)
        return {tag: cluster.tag_epoch(tag) for tag in active}

    def poll(self) -> None:
        """Act on the changes of sharing tags since the last call."""
        if self.cluster.tag_change_count() == self.change_count:
            return
        self.change_count = self.cluster.tag_change_count()
        before, self.active_epochs = self.active_epochs, self._read_active_epochs()
        # A new epoch of an active tag means that the address has been away meanwhile.
        moved = {tag for tag, epoch in before.items() if self.active_epochs.get(tag) != epoch}
        if moved:
            self._drop_invites({self.addresses[tag] for tag in moved})
        self.on_change()

    def _drop_invites(self, hosts: set[bytes]) -> None:
        listeners = self.worker.identity.listeners
        for server in self.worker.layer.servers.all_entries():
            request = server.user
            if (
                isinstance(request, ServerRequest)
                and request.relaying.invite
                and not request.in_dialog
                and server.state < TransactionState.COMPLETED
                and listeners[request.listener].host in hosts
            ):
                drop_request(request)


def drop_request(request: ServerRequest) -> None:
    """Stop an unanswered INVITE's policy and transactions without any effect on the call."""
    if request.context is not None:
        request.context.drop_silently()
    elif request.server is not None:
        request.worker.layer.abandon_transaction(request.server)
        request.on_peer_takeover()


def resume_stored_request(
    core: ProxyCore, message: Message, source: Address, listener: int
) -> None:
    """Run the policy for a request from the `RequestStore`, unless this worker has it already."""
    worker = core.worker
    if worker.layer.get_server_transaction(message) is not None:
        return
    calls = worker.features.get(CallTracker)
    if calls is not None and message.method == "INVITE":
        dialog = calls.tracker.match_invite(message, message.branch)
        if dialog is not None and dialog.state > EARLY:
            return  # finished through a worker that did not remove the stored request
        calls.adopt_invite(message)
    request = make_request(worker, message, source, listener)
    request.is_resumed = True
    request.run(core.policy)


class CallTakeover:
    """One worker's part in continuing the tracked calls in setup of other workers and nodes.

    `process` is the worker's PID. `handles_call` tells from a Call-ID hash whether this is the
    worker that receives the call's messages (R3).
    """

    def __init__(
        self, core: ProxyCore, process: int, handles_call: Callable[[int], bool] = lambda _: True
    ) -> None:
        self.core = core
        self.worker = core.worker
        self.calls = core.worker.features[CallTracker]
        self.store = self.calls.tracker.store
        self.owner = (self.store.rules.node, process)
        self.handles_call = handles_call
        self.watcher: VirtualIpWatcher | None = None
        self.replays: dict[bytes, CallReplay] = {}  # those in progress, by dialog key
        self.calls.takeover, self.calls.process = self, process

    # -- losing calls -----------------------------------------------------------------------------

    def is_taken_over(self, fork: Fork) -> bool:
        """Return True if an unfinished fork must have no further effect on its call."""
        dialog, rules = fork.relay.dialog, self.store.rules
        if fork.is_in_dialog or dialog is None or rules.anycast:
            return False  # anycast nodes share a call by who receives its responses
        if self.watcher is not None:
            self.watcher.poll()
        if fork.final_status:
            return True
        record = self.store.read_record(dialog.key)[0]
        if record is None or format_dialog_id(record) != dialog.did:
            return rules.replicated
        state = load_setup_state(record)
        if state is not None and record[AT_STATE] <= EARLY:
            return state.owner != self.owner
        if get_u64(record, AT_ANSWERED):
            return rules.replicated
        return rules.replicated and get_u16(record, AT_END_REASON) in FINAL_RESPONSE_REASONS

    # -- taking calls over ------------------------------------------------------------------------

    def resume_orphaned_calls(self) -> None:
        """Take over the calls in setup that this node is responsible for and no worker has."""
        keys = [
            key
            for rows in iter_batches(self.store.table.scan, SCAN_BATCH_ROWS)
            for key, record in rows
            if record[AT_STATE] <= EARLY
        ]
        for key in keys:
            try:
                dialog = self.calls.tracker.get_dialog(key)
                state = self._resumable_state(dialog)
                if dialog and state and self._is_responsible(dialog, state):
                    self._resume(dialog, state)
            except Exception as error:  # noqa: BLE001 - one call must not cost the others
                self.core.log_internal_error(error)

    def resume_for_message(
        self, message: Message, data: bytes, source: Address, listener: int
    ) -> bool:
        """Take over the call of a response or CANCEL without a transaction; False if there is none.

        The sharing tag is not consulted, because it follows the virtual IP with a delay. `data` is
        processed again once the call's transactions exist.
        """
        if self.store.rules.anycast and not message.is_request:
            return False  # the owner may be alive, and receive the next response
        dialog = self.calls.tracker.get_dialog(dialog_key(message.call_id, message.from_tag))
        state = self._resumable_state(dialog)
        if dialog is None or state is None or not _belongs_to_invite(message, state):
            return False
        if dialog.key not in self.replays:
            self._resume(dialog, state)
        replay = self.replays.get(dialog.key)
        if replay is not None:
            replay.hold(partial(self.core.receive, data, source, listener))
        return replay is not None

    def attach_replay(self, request: ServerRequest, dialog: Dialog) -> None:
        """Make a new request replay its dialog's setup state, if it is the stored INVITE."""
        state = self._usable_state(dialog) if request.replay is None else None
        if state is None or state.invite != request.datagram:
            return
        if state.source.hostport != request.source.hostport:
            return
        replay = CallReplay(request, dialog, state, partial(self.replays.pop, dialog.key, None))
        request.replay = self.replays[dialog.key] = replay
        if not self.store.rules.anycast:
            claim_setup_state(dialog, *self.owner)

    def _resume(self, dialog: Dialog, state: SetupState) -> None:
        """Start the replay of a call, unless this worker owns the call and has its fork."""
        invite = parse(state.invite)
        server = self.worker.layer.get_server_transaction(invite)
        if server is not None:
            is_stale = state.owner != self.owner and not self.store.rules.anycast
            if not is_stale or not isinstance(server.user, ServerRequest):
                return
            drop_request(server.user)
        self.calls.adopt_invite(invite)
        request = make_request(self.worker, invite, state.source, state.listener)
        self.attach_replay(request, self.calls.tracker.get_dialog(dialog.key) or dialog)
        if request.replay is not None:
            request.run(self.core.policy)

    def _usable_state(self, dialog: Dialog) -> SetupState | None:
        """Return the setup state of an unanswered call whose caller may still wait, or None."""
        record, worker = dialog.encoded_record, self.worker
        state = load_setup_state(record) if record[AT_STATE] <= EARLY else None
        if state is None or not state.branches or get_u32(record, AT_DUE) <= worker.wall:
            return None
        if 0 < state.branches[-1].deadline_ms < worker.wall_ms - MAX_OVERDUE_MS:
            return None
        listener_count = len(worker.identity.listeners)
        return state if all(each.listener < listener_count for each in state.branches) else None

    def _resumable_state(self, dialog: Dialog | None) -> SetupState | None:
        """Return the setup state of a call that this worker is able to continue, or None.

        The caller must have sent the INVITE to an address that this node has too. A transfer
        resumes its own INVITE.
        """
        state = None if dialog is None else self._usable_state(dialog)
        listeners = self.worker.identity.listeners
        if dialog is None or state is None or state.listener == LOCAL_LISTENER:
            return None
        socket = read_dialog_string(dialog.encoded_record, SOCKET)
        if state.listener >= len(listeners) or listeners[state.listener].uri_target != socket:
            return None
        return state if self.handles_call(hash_call_id(dialog.call_id)) else None

    def _is_responsible(self, dialog: Dialog, state: SetupState) -> bool:
        """Return True if this node is active for a call's tag, or else is the one that had it."""
        cluster, node = self.store.cluster, state.owner[0]
        if cluster is None:
            return node == self.owner[0]
        tag = read_dialog_string(dialog.encoded_record, SHARING_TAG)
        return cluster.is_responsible_for(tag, node)


def _belongs_to_invite(message: Message, state: SetupState) -> bool:
    """Return True for a stored INVITE's CANCEL (RFC 3261 §9.1), or a response on its branches."""
    if not message.is_request:
        sent = [each.via_branch for each in state.branches]
        return message.cseq_method == "INVITE" and message.branch in sent
    invite = parse(state.invite)
    return (message.branch, message.cseq) == (invite.branch, invite.cseq)
