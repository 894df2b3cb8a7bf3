"""A recheck of concurrent call limits during a cluster split brain.

Some of the calls that count against a limit may have ended through the unreachable peer. Before a
new call is rejected, the counted calls are therefore pinged. The new INVITE gets no response for a
moment, so the caller retransmits it. The retransmission is checked against the corrected count.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from proxy.constants import LISTENER_ID_FOR_OWN_REQUESTS
from proxy.dialog.encoding.fields import is_in_dialog_profile
from proxy.dialog.encoding.record import is_record_well_formed
from proxy.dialog.profiles import BUILTIN_PROFILES
from proxy.dialog.replication.replication_wait import RecentlySeenMessages
from proxy.limits.counters import REQUESTS_DROPPED

if TYPE_CHECKING:
    from proxy.core.proxy_request import ProxyRequest
    from proxy.features.dialog_tracking.call_tracker import CallTracker

# the second retransmission, after 1.5 seconds, gets a response
_MAX_INVITE_WAIT_FOR_RECHECK_S: Final = 1.2
# minimum interval between a worker's checks, because each scans all members
_MIN_CALL_LIMIT_RECHECK_INTERVAL_S: Final = 0.1
_MAX_CALLS_PINGED_PER_RECHECK: Final = 100


class SplitBrainCallProber:
    """Rechecks a concurrent call limit that is reached during a split brain. It pings the counted
    calls to find those that have ended. Each worker has one instance.
    """

    def __init__(self, call_tracker: CallTracker) -> None:
        self.call_tracker = call_tracker
        self.dialog_store = call_tracker.dialog_tracker.store
        self.delayed_invites = RecentlySeenMessages()
        self.next_check_at = 0.0

    def on_limit_reached(self, request: ProxyRequest, profile_name: bytes, profile_value: bytes) -> None:
        """Recheck a concurrent call limit that the INVITE `request` has reached during a split brain.

        Some of the counted calls may have ended through the unreachable peer, so all calls in the
        dialog profile with this name and value are pinged. The INVITE is dropped meanwhile, and its
        retransmission is checked against the corrected count.

        Nothing happens outside a split brain. A gateway's call limit is not rechecked, because the
        call can use the next gateway.
        """
        if (
            profile_name in BUILTIN_PROFILES
            or not self.dialog_store.is_split_brain()
            or not _will_caller_retransmit(request)
        ):
            return
        worker, message = request.worker, request.message
        first_seen = self.delayed_invites.add((message.call_id, message.branch), worker.now)
        if first_seen is None or worker.now - first_seen >= _MAX_INVITE_WAIT_FOR_RECHECK_S:
            return
        request.drop()
        worker.counters.add(REQUESTS_DROPPED, 1)
        if worker.now >= self.next_check_at:
            self.next_check_at = worker.now + _MIN_CALL_LIMIT_RECHECK_INTERVAL_S
            for key in self._dialog_keys_in_profile(profile_name, profile_value):
                self.call_tracker.bridged_calls.notify_owning_worker(key)

    def _dialog_keys_in_profile(self, name: bytes, value: bytes) -> set[bytes]:
        """Return the dialog keys of the calls in a profile."""
        profiles = self.dialog_store.profiles
        hashes = profiles.table.list_dialog_hashes(profiles.make_table_key(name, value))
        return {
            key
            for key_hash in hashes[:_MAX_CALLS_PINGED_PER_RECHECK]
            for key, record, _ in self.dialog_store.table.records_in_hash_bucket(key_hash)
            if is_record_well_formed(record) and is_in_dialog_profile(record, name, value)
        }


def _will_caller_retransmit(invite: ProxyRequest) -> bool:
    """Return True if the caller will retransmit its INVITE, because it uses UDP and has had no response yet."""
    if invite.source.transport or invite.fork is not None or invite.is_resumed_after_takeover:
        return False
    server = invite.server_transaction
    return server is None or not (server.datagram or server.listener == LISTENER_ID_FOR_OWN_REQUESTS)
