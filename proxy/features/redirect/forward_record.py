"""Stores a forward in the dialog record: the payer, its entry in the CDR, and the state needed to undo it."""

from __future__ import annotations

from typing import Final, NamedTuple

import orjson

from proxy.core.proxy_request import ProxyRequest
from proxy.dialog.billing.call_detail import decode_utf8_for_json
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.optional_fields import FORWARDED_BY_FIELD, FORWARDS_FIELD, STATE_BEFORE_FORWARD_FIELD
from proxy.shm.named_values import decode_pairs, encode_pairs
from proxy.sip.uri import Uri, unescape_user

_MAX_TARGET_BYTES: Final = 100


class Forward(NamedTuple):
    """One attempt to forward a call."""

    user: bytes  # the user@domain that forwards the call, and pays for it
    target: Uri
    reason: bytes
    diverter: bytes  # the URI for the Diversion header


class ForwardRecord:
    """The part of a call's dialog record that belongs to one forward.

    After a crash or a failover the policy runs again, and repeats its forwards until the stored branches are
    restored (rule R22 in ARCHITECTURE.md). The record then already has the state of the last branch. So a repeated
    forward that fails leaves the record as it found it, even if it was allowed the first time.
    """

    def __init__(self, request: ProxyRequest, forward: Forward, position: int) -> None:
        self._request, self._forward = request, forward
        dialog = request.dialog
        self._key = (dialog.forward_key + b"." if dialog is not None and dialog.forward_key else b"") + b"%d" % position
        self._is_repeated = request.stored_invite_replay is not None
        self._previous_payer = b"" if request.forwarded_by is None else request.forwarded_by.aor
        self._found_payer = b"" if dialog is None else dialog.get_optional_field(FORWARDED_BY_FIELD)
        self._found_profiles = [] if dialog is None else dialog.profiles()
        self._found_lifetime_s = 0 if dialog is None else dialog.lifetime_s

    def is_new_in_replay(self) -> bool:
        """Return True if only the repeated run makes this forward, which would then be billed for a stored branch."""
        dialog = self._request.dialog
        if dialog is None or not self._is_repeated:
            return False
        # Releases until 1.3 stored only the payer.
        return not dialog.get_entry(STATE_BEFORE_FORWARD_FIELD, self._key) and self._found_payer != self._forward.user

    def begin(self) -> None:
        """Make the forwarding user the payer, and list the forward."""
        if (dialog := self._request.dialog) is not None:
            dialog.update_or_retry(self._write_start)

    def refuse(self, status: int) -> None:
        """List a forward that was refused before it began."""
        if (dialog := self._request.dialog) is not None and not self._is_repeated:
            dialog.update_or_retry(Dialog.put_entry, FORWARDS_FIELD, self._key, self._encode_entry(status))

    def undo(self, status: int) -> None:
        """Restore the payer, the maximum duration and the profiles after the forward has failed."""
        if (dialog := self._request.dialog) is None:
            return
        profiles, lifetime_s = self._found_profiles, self._found_lifetime_s
        if self._request.stored_invite_replay is not None:
            dialog.update_or_retry(_restore, self._found_payer, lifetime_s)
        else:
            if self._is_repeated and (stored := dialog.get_entry(STATE_BEFORE_FORWARD_FIELD, self._key)):
                lifetime_s, profiles = int.from_bytes(stored[:4], "little"), decode_pairs(stored[4:])
            dialog.update_or_retry(self._write_failure, status, lifetime_s)
        for profile in dialog.profiles():
            if profile not in profiles:
                dialog.leave_profile(*profile)

    def _write_start(self, dialog: Dialog) -> bool:
        dialog.put_optional_field(FORWARDED_BY_FIELD, self._forward.user)
        if not dialog.get_entry(FORWARDS_FIELD, self._key):
            dialog.put_entry(FORWARDS_FIELD, self._key, self._encode_entry(0))
            state = self._found_lifetime_s.to_bytes(4, "little") + encode_pairs(self._found_profiles)
            dialog.put_entry(STATE_BEFORE_FORWARD_FIELD, self._key, state)
        return True

    def _write_failure(self, dialog: Dialog, status: int, lifetime_s: int) -> bool:
        dialog.put_entry(FORWARDS_FIELD, self._key, self._encode_entry(status))
        return _restore(dialog, self._previous_payer, lifetime_s)

    def _encode_entry(self, status: int) -> bytes:
        return encode_cdr_entry(self._request, self._forward, status)


def encode_cdr_entry(request: ProxyRequest, forward: Forward, status: int) -> bytes:
    """Return a forward as an element of the CDR field `forwards`. `status` is 0 unless it has failed."""
    user, target, reason, _ = forward
    number = unescape_user(target.user) if request.worker.server_identity.is_ours(target) else b""
    texts = {"user": user, "target": (number or target.raw)[:_MAX_TARGET_BYTES], "reason": reason}
    entry = {name: decode_utf8_for_json(text) for name, text in texts.items()}
    return orjson.dumps({**entry, "code": status} if status else entry)


def _restore(dialog: Dialog, payer: bytes, lifetime_s: int) -> bool:
    """Put the payer back, and the maximum duration unless that is 0, because the call was not tracked."""
    dialog.put_optional_field(FORWARDED_BY_FIELD, payer)
    dialog.lifetime_s = lifetime_s or dialog.lifetime_s
    return True
