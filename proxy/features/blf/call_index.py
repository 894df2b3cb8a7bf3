"""The index of users' calls for BLF and pickup, which shows no call of another tenant."""

from __future__ import annotations

from collections.abc import Iterator

from proxy.dialog.view import DialogView
from proxy.features.access.permissions import Action, Actor, is_permitted
from proxy.features.dialog_tracking.in_dialog.target_refresh import find_user_of
from proxy.registrar.lookup import Target
from proxy.subscriptions.user_calls import UserCallIndex, UserRoleInCall


class TenantCallIndex(UserCallIndex):
    """An index in which a call leg counts only for users of its owner's tenant.

    A user's Contact is not enough, because any user can register the Contact of another phone or of a carrier.
    """

    def roles_in_call(
        self, call: DialogView, aor: bytes, phones_by_id: dict[bytes, Target]
    ) -> Iterator[UserRoleInCall]:
        """Yield each role that the user `aor` has in a call."""
        domains = self._local_domains
        for role in super().roles_in_call(call, aor, phones_by_id):
            owner = find_user_of(domains, role.callee_leg or call.caller)
            is_only_named = not owner and aor in self.list_named_users(call)
            if is_only_named or is_permitted(domains, Actor(aor), Action.MONITOR, owner):
                yield role
