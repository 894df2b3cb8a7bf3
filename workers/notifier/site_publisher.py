"""Keeps the call states that other sites see in step with this site's dialog records."""

from __future__ import annotations

from proxy.dialog.encoding.record import is_record_well_formed, read_dialog_id
from proxy.dialog.view import DialogView
from proxy.features.dialog_tracking.failover.setup_state import load_pending_invite_state
from proxy.shm.dialog_table import DialogTable
from proxy.subscriptions.site_calls import SiteCallStates
from proxy.subscriptions.user_calls import UserCallIndex


class SiteCallPublisher:
    """Finds the users in each changed call, and publishes their roles."""

    def __init__(self, dialogs: DialogTable, states: SiteCallStates) -> None:
        self._dialogs, self.states = dialogs, states
        self._published: dict[bytes, tuple[bytes, set[bytes]]] = {}  # the dialog ID and the AoRs, by call

    def on_call_change(self, index: UserCallIndex, key: bytes, payload: bytes | None, now: int) -> None:
        """Publish a call's current record; None if it has been removed."""
        old_id, old_users = self._published.get(key, (b"", set()))
        dialog_id, users, key_hash = b"", set(), self._dialogs.hash_key(key)
        if payload is not None and is_record_well_formed(payload):
            call = DialogView(key, payload)
            setup = load_pending_invite_state(call)
            dialog_id, ringing = read_dialog_id(payload), [x.target.aor for x in setup.branches] if setup else []
            for aor in {*index.list_named_users(call), *ringing} - {b""}:
                roles = list(index.roles_in_call(call, aor, index.registered_phones(aor, now)))
                self.states.publish(aor, dialog_id, key_hash, roles, now)
                if roles:
                    users.add(aor)
        for aor in old_users - users if old_id == dialog_id else old_users:
            self.states.publish(aor, old_id, key_hash, (), now)
        self._published[key] = dialog_id, users
        if not users:
            del self._published[key]

    def forget_removed_calls(self, index: UserCallIndex, now: int) -> None:
        """Withdraw the calls whose removal was missed."""
        for key in [key for key in self._published if self._dialogs.read(key) is None]:
            self.on_call_change(index, key, None, now)
