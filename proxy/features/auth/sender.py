"""Authenticates the sender of a request, and records the account in its dialog."""

from __future__ import annotations

from functools import partial

from proxy.core.proxy_request import ProxyRequest
from proxy.core.user import User
from proxy.dialog.decoded import DialogRecord
from proxy.features.auth.authentication import Authentication, authorize


def needs_authentication(request: ProxyRequest) -> bool:
    """Return True if [auth] is on and the request is a REGISTER or claims to be from a user."""
    if Authentication not in request.worker.features:
        return False
    return request.method == "REGISTER" or request.is_from_us


async def authenticate(
    request: ProxyRequest,
    realm: bytes | None = None,
    www: bool | None = None,
    own: bool = True,
    password: bytes | None = None,
) -> User | None:
    """Return the authenticated sender; None if the request was challenged or rejected.

    A forwarded or transferred call counts as sent by the user who forwarded or transferred it.
    With `password`, the credentials are verified against it, and no subscriber is looked up.
    """
    auth = request.worker.features.get(Authentication)
    if auth is None:
        raise RuntimeError("authorize() needs [auth] enabled = true")
    if request.forwarder is not None:
        return request.forwarder
    as_registrar = request.method == "REGISTER" if www is None else www
    user = await authorize(request, auth, realm, as_registrar, own, password)
    if user is not None and request.relaying.invite:
        _store_account(request, user.aor)
    elif user is not None and request.method in ("REFER", "MESSAGE"):
        request.relaying.account = user.aor
    return user


def _store_account(request: ProxyRequest, account: bytes) -> None:
    request.relaying.account = account
    dialog = request.relaying.dialog
    if dialog is not None and not request.in_dialog:
        dialog.edit_record(partial(_set_account, account=account))


def _set_account(record: DialogRecord, account: bytes) -> bool:
    record.caller_account = account
    return True
