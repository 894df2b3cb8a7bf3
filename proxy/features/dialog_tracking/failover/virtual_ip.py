"""Stops a worker's unanswered calls and running transfers when their virtual IP fails over to
another node (rule R23 in ARCHITECTURE.md).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from proxy.core.proxy_core import ProxyCore
from proxy.core.request import ServerRequest
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.shm.shared_cluster_state import SharedClusterState
from proxy.transaction.states import TransactionState


class VirtualIpWatcher:
    """Drops a worker's unanswered INVITEs when their virtual IP fails over to another node.

    The worker's running transfers for that address are stopped too. `virtual_ips_by_sharing_tag`
    maps sharing tags to their virtual IPs. `on_sharing_tag_change` is called after any change of a
    sharing tag, to resume the calls for which this node is now responsible.
    """

    def __init__(
        self,
        core: ProxyCore,
        cluster: SharedClusterState,
        virtual_ips_by_sharing_tag: Mapping[bytes, bytes],
        on_sharing_tag_change: Callable[[], None],
    ) -> None:
        self.worker = core.worker
        self.cluster = cluster
        self.virtual_ips_by_sharing_tag = virtual_ips_by_sharing_tag
        self.on_sharing_tag_change = on_sharing_tag_change
        self.sharing_tag_change_count = cluster.sharing_tag_change_count()
        self.active_sharing_tag_epochs = self._read_sharing_tag_epochs()

    def _read_sharing_tag_epochs(self) -> dict[bytes, int]:
        cluster = self.cluster
        active = filter(cluster.is_sharing_tag_active_here, self.virtual_ips_by_sharing_tag)
        return {tag: cluster.version_of_sharing_tag(tag) for tag in active}

    def poll(self) -> None:
        """Drop the INVITEs and transfers of each virtual IP that has moved since the last poll.

        `on_sharing_tag_change` is called if any sharing tag has changed its state.
        """
        if self.cluster.sharing_tag_change_count() == self.sharing_tag_change_count:
            return
        self.sharing_tag_change_count = self.cluster.sharing_tag_change_count()
        old_epochs = self.active_sharing_tag_epochs
        self.active_sharing_tag_epochs = self._read_sharing_tag_epochs()
        # A new epoch of an active tag means that another node had the virtual IP meanwhile.
        changed_tags = {tag for tag, epoch in old_epochs.items() if self.active_sharing_tag_epochs.get(tag) != epoch}
        if changed_tags:
            self._drop_invites({self.virtual_ips_by_sharing_tag[tag] for tag in changed_tags})
            self._stop_transfers(changed_tags)
        self.on_sharing_tag_change()

    def _drop_invites(self, virtual_ips: set[bytes]) -> None:
        listeners = self.worker.server_identity.listeners
        for server in self.worker.transaction_layer.server_transactions.all_entries():
            request = server.transaction_user
            if (
                isinstance(request, ServerRequest)
                and request.forwarding.is_invite
                and not request.in_dialog
                and server.state < TransactionState.COMPLETED
                and listeners[request.listener].host in virtual_ips
            ):
                discard_invite_silently(request)

    def _stop_transfers(self, sharing_tags: set[bytes]) -> None:
        calls = self.worker.features.get(CallTracker)
        if calls is None:
            return
        for key in list(calls.bridged_calls.transfers):
            dialog = calls.dialog_tracker.get_dialog(key)
            if dialog is None or dialog.sharing_tag in sharing_tags:
                calls.bridged_calls.suspend_transfer(key)


def discard_invite_silently(request: ServerRequest) -> None:
    """Stop the policy of an unanswered INVITE and discard its transactions. Nothing is sent and the
    dialog record is unchanged, so another node can continue the call.
    """
    if request.fork is not None:
        request.fork.discard_without_sending()
    elif request.server_transaction is not None and not request.final_status:
        request.worker.transaction_layer.abandon_transaction(request.server_transaction)
        request.on_call_taken_over_by_peer()
