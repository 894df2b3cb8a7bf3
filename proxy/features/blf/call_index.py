"""The index of users' calls for BLF and pickup, which shows no call of another tenant."""

from __future__ import annotations

from collections.abc import Iterator

from proxy.dialog.encoding.layout import LEG_FLAG_CALLEE_IS_EXTERNAL
from proxy.dialog.view import DialogView
from proxy.features.access.parties import leads_to_address
from proxy.features.access.permissions import Action, Actor, is_permitted
from proxy.features.access.tenants import has_several_tenants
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
            if owner := find_user_of(domains, role.callee_leg or call.caller):
                is_visible = is_permitted(domains, Actor(aor), Action.MONITOR, owner)
            else:
                is_visible = not has_several_tenants(domains) or self._is_users_own(role, aor, phones_by_id)
            if is_visible:
                yield role

    def _is_users_own(self, role: UserRoleInCall, aor: bytes, phones_by_id: dict[bytes, Target]) -> bool:
        """Return True if a leg for which the record has no owner is nevertheless known to be a user's."""
        leg = role.callee_leg
        if leg is not None and any(leads_to_address(phone, leg.address) for phone in phones_by_id.values()):
            return True
        is_external = leg is not None and leg.flags & LEG_FLAG_CALLEE_IS_EXTERNAL
        return not is_external and aor in self.list_named_users(role.dialog_record)
