"""Selection of the user to bill for a call that this server places on a user's behalf."""

from __future__ import annotations

from proxy.core.context import WorkerContext
from proxy.core.user import User
from proxy.dialog.dialog import Dialog
from proxy.features.access.parties import get_live_bindings, local_aor
from proxy.features.auth.authentication import Authentication


def user_for_aor(worker: WorkerContext, aor: bytes) -> User:
    """Return the user who owns an AoR."""
    auth = worker.features.get(Authentication)
    if auth is not None:
        return auth.user_for_aor(aor)
    name, _, domain = aor.rpartition(b"@")
    return User(name, domain, domain)


def user_billed_for_parking_recall(worker: WorkerContext, record: Dialog, target: bytes) -> User | None:
    """Return the user to bill when a parked call times out and is sent back to `target`.

    The recalled user pays. The result is None if `target` is not known to be a local user, for
    example if it is only the From URI of a PBX or a gateway. The policy then sees the recall as a
    call from the address of that PBX or gateway.
    """
    aor = local_aor(worker, target)
    is_verified = aor in (record.forwarded_by, record.account) or Authentication not in worker.features
    return user_for_aor(worker, aor) if aor and (is_verified or get_live_bindings(worker, aor)) else None
