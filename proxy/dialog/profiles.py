"""Dialog profiles, as in OpenSIPS: named sets of dialogs, optionally grouped by a value.

A profile stores its members rather than a counter, so its size always equals the number of live
dialogs in it. Other cluster nodes report only a count, which expires unless they refresh it.
"""

from __future__ import annotations

from proxy.errors import UnknownDialogProfile
from proxy.limits.bounds import MAX_DIALOG_PROFILE_VALUE_BYTES
from proxy.shm.profile_table import DialogProfileTable

GATEWAY_CALLS_PROFILE = b"gateway"  # built-in profile of the calls on each gateway
PARKED_CALLS_PROFILE = b"parked"  # built-in profile of the calls in each parking slot
CALL_INDEX_PROFILE = b"sipherd_index"  # built-in profile of the calls with each label (call_index.py)
BUILTIN_PROFILES = (GATEWAY_CALLS_PROFILE, PARKED_CALLS_PROFILE, CALL_INDEX_PROFILE)
# Key prefix for the group of calls that this node has routed to a gateway. With cluster quotas, the
# group is limited to this node's quota, which is stored as `COUNT_WHEN_QUOTA_IS_FULL` minus the
# channels
# attributed to other nodes.
GATEWAY_QUOTA_KEY_PREFIX = b"@"
COUNT_WHEN_QUOTA_IS_FULL = 1 << 30

_GATEWAY_CALLS_KEY_PREFIX = GATEWAY_CALLS_PROFILE + b"\0"
_GATEWAY_QUOTA_KEY_PREFIX = GATEWAY_QUOTA_KEY_PREFIX  # C constant for compiled code
_COUNT_WHEN_QUOTA_IS_FULL = COUNT_WHEN_QUOTA_IS_FULL


class DialogProfiles:
    """The dialog profiles of this node: named sets of calls, used to count and limit calls.

    The names are declared in the configuration, and the members are stored in shared memory.
    """

    def __init__(
        self,
        table: DialogProfileTable,
        profiles_with_value: tuple[str, ...],
        no_value: tuple[str, ...],
        uses_gateway_quotas: bool = False,
    ) -> None:
        self.table = table
        # gateway channels are divided among the nodes
        self.uses_gateway_quotas = uses_gateway_quotas
        self.profiles_with_value = tuple(name.encode() for name in profiles_with_value)
        self.takes_value_by_profile_name = {name.encode(): True for name in profiles_with_value}
        self.takes_value_by_profile_name.update({name.encode(): False for name in no_value})
        for name in BUILTIN_PROFILES:
            self.takes_value_by_profile_name.setdefault(name, True)

    def make_table_key(self, name: bytes, value: bytes) -> bytes:
        """Return the key under which the shared profile table counts the dialogs with this profile
        name and value. Raise `UnknownDialogProfile` if the configuration does not define them.
        """
        takes_value = self.takes_value_by_profile_name.get(name)
        if takes_value is None:
            raise UnknownDialogProfile(f"[dialog] declares no profile {name.decode('ascii', 'replace')}")
        if takes_value != (len(value) > 0):
            error_text = "needs a value" if takes_value else "takes no value"
            raise UnknownDialogProfile(f"the profile {name.decode('ascii', 'replace')} {error_text}")
        if len(value) > MAX_DIALOG_PROFILE_VALUE_BYTES:
            raise UnknownDialogProfile(f"a profile value must not exceed {MAX_DIALOG_PROFILE_VALUE_BYTES} bytes")
        return name + b"\0" + value

    def add_dialog(self, key: bytes, dialog_id: bytes, dialog_hash: int, limit: int, now: int) -> bool:
        """Add a dialog to a profile, unless the profile already has `limit` members (0 = unlimited).

        Return False if the limit, or this node's share of a gateway's limit, is reached. `key`
        comes from `make_table_key`. `dialog_hash` is the hash of the dialog's key in the dialog
        table.
        """
        table = self.table
        if not self.uses_gateway_quotas or not key.startswith(_GATEWAY_CALLS_KEY_PREFIX):
            return table.add_dialog_within_limit(key, dialog_id, dialog_hash, limit, now)
        profile_key = _GATEWAY_QUOTA_KEY_PREFIX + key
        # the gateway has no limit, or this node has no quota yet
        if not table.has_profile_entry(profile_key):
            return limit == 0 and table.add_dialog_within_limit(key, dialog_id, dialog_hash, 0, now)
        if not table.add_dialog_within_limit(
            profile_key, dialog_id, dialog_hash, _COUNT_WHEN_QUOTA_IS_FULL if limit else 0, now
        ):
            return False
        is_added = False
        try:
            is_added = table.add_dialog_within_limit(key, dialog_id, dialog_hash, limit, now)
        finally:
            if not is_added:
                table.remove_dialog_from_profile(profile_key, dialog_id, now)
        return is_added

    def remove_dialog(self, profile_key: bytes, dialog_id: bytes, now: int) -> bool:
        """Remove a dialog from the profile and value given by `profile_key`; return False if it was not in it."""
        if self.uses_gateway_quotas and profile_key.startswith(_GATEWAY_CALLS_KEY_PREFIX):
            self.table.remove_dialog_from_profile(_GATEWAY_QUOTA_KEY_PREFIX + profile_key, dialog_id, now)
        return self.table.remove_dialog_from_profile(profile_key, dialog_id, now)

    def count_dialogs(self, name: bytes, value: bytes | None, now: int) -> int:
        """Return the number of dialogs in a profile; without `value`, the total of all values."""
        if not value and self.takes_value_by_profile_name.get(name):
            return sum(local + remote for _, local, remote in self.table.dialog_counts_by_key_prefix(name + b"\0", now))
        return self.table.member_count(self.make_table_key(name, value or b""), now)

    def dialog_counts_by_value(self, name: bytes, now: int) -> list[tuple[bytes, int]]:
        """Return a (value, number of dialogs) pair for each value of a dialog profile.

        A profile that is declared without values gives one pair, whose value is empty.
        """
        if name not in self.takes_value_by_profile_name:
            raise UnknownDialogProfile(f"[dialog] declares no profile {name.decode('ascii', 'replace')}")
        return [
            (key[len(name) + 1 :], local + remote)
            for key, local, remote in self.table.dialog_counts_by_key_prefix(name + b"\0", now)
        ]

    def local_dialog_ids(self, name: bytes, value: bytes) -> list[bytes]:
        """Return the 16-byte IDs of this node's dialogs in a profile."""
        return self.table.list_members(self.make_table_key(name, value))


def gateway_quota_key(gateway: bytes) -> bytes:
    """Return the profile table key under which this node's calls to a gateway are counted.

    That count is checked against the node's quota, its share of the gateway's call limit.
    """
    return GATEWAY_QUOTA_KEY_PREFIX + _GATEWAY_CALLS_KEY_PREFIX + gateway


def gateway_quota(table: DialogProfileTable, gateway: bytes, now: int) -> int | None:
    """Return how many concurrent calls this node may send to `gateway`.

    In a cluster, a gateway's call limit is divided among the nodes. Return None if this node has
    been given no share, for example because the gateway has no limit.
    """
    profile_key = gateway_quota_key(gateway)
    if not table.has_profile_entry(profile_key):
        return None
    return COUNT_WHEN_QUOTA_IS_FULL - table.member_count(profile_key, now) + len(table.list_members(profile_key))
