"""The state of users' calls at other sites, for BLF and call pickup.

Sites exchange no dialogs, but they do exchange the sizes of dialog profiles. So each site counts its calls in three
internal profiles, whose values are AoRs. Like any count, a failed site's expire by themselves.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from proxy.dialog.encoding.decoded import DialogRecord, LegRecord, encode_dialog_record
from proxy.dialog.states import DialogState
from proxy.dialog.view import DialogView
from proxy.errors import TableFull
from proxy.limits.bounds import MAX_DIALOG_PROFILE_VALUE_BYTES
from proxy.shm.profile_table import DialogProfileTable
from proxy.subscriptions.user_calls import UserRoleInCall

RINGING_PROFILE: Final = b"#ringing"
_ANSWERED_PROFILE: Final = b"#answered"
_CALLING_PROFILE: Final = b"#calling"


def _remote_role(callee_state: DialogState | None) -> UserRoleInCall:
    """Return a role in a call of which nothing else is known; that of the caller if `callee_state` is None."""
    legs = [] if callee_state is None else [LegRecord(state=callee_state)]
    call = DialogView(b"", encode_dialog_record(DialogRecord(b"", callees=legs)))
    return UserRoleInCall(call, next(iter(call.callees), None))


_ROLE_BY_PROFILE: Final = {  # a record without a key stands for a call at another site
    RINGING_PROFILE: _remote_role(DialogState.EARLY),
    _ANSWERED_PROFILE: _remote_role(DialogState.CONFIRMED),
    _CALLING_PROFILE: _remote_role(None),
}
CALL_STATE_PROFILES: Final = tuple(_ROLE_BY_PROFILE)


class SiteCallStates:
    """Publishes the users' roles in this site's calls, and reads those at the other sites."""

    def __init__(self, profiles: DialogProfileTable) -> None:
        self._profiles = profiles

    def publish(self, aor: bytes, dialog_id: bytes, key_hash: int, roles: Iterable[UserRoleInCall], now: int) -> None:
        """Make `roles` a user's roles in a call; `key_hash` is the hash of the call's key in the dialog table."""
        wanted = {
            _CALLING_PROFILE if role.callee_leg is None else RINGING_PROFILE if role.is_ringing else _ANSWERED_PROFILE
            for role in roles
        }
        for name, key in _list_keys(aor):
            if name not in wanted:
                self._profiles.remove_dialog_from_profile(key, dialog_id, now)
                continue
            with suppress(TableFull):
                self._profiles.add_dialog_within_limit(key, dialog_id, key_hash, 0, now, True)

    def list_remote_roles(self, aor: bytes, now: int) -> list[UserRoleInCall]:
        """Return a user's roles in the calls of other sites."""
        return [_ROLE_BY_PROFILE[name] for name, key in _list_keys(aor) if self._profiles.find_counting_peer(key, now)]


def _list_keys(aor: bytes) -> list[tuple[bytes, bytes]]:
    return [(name, name + b"\0" + aor) for name in CALL_STATE_PROFILES if len(aor) <= MAX_DIALOG_PROFILE_VALUE_BYTES]
