"""STIR/SHAKEN for policies: `attest` signs an outgoing INVITE, and `verify_caller` verifies an incoming one."""

from __future__ import annotations

from typing import Final

import cython

from proxy.core.context import WorkerContext
from proxy.core.forwarding import ForwardingState
from proxy.core.hooks import Feature
from proxy.core.proxy_request import ProxyRequest
from proxy.core.registry import FeatureRegistry
from proxy.core.request import ServerRequest
from proxy.dialog.encoding.optional_fields import ATTEST_FIELD, ORIGID_FIELD, VERSTAT_FIELD
from proxy.features.stir_shaken.numbers import calling_number
from proxy.features.stir_shaken.passport import ATTESTATION_LEVELS, ORIGID_PATTERN
from proxy.features.stir_shaken.signing import AuthenticationService
from proxy.features.stir_shaken.verdict import STATUS_USE_IDENTITY_HEADER, Verdict
from proxy.features.stir_shaken.verification import UNSIGNED_VERDICT, VerificationService
from proxy.features.stir_shaken.verstat import set_verstat
from proxy.limits.counters import STIR_UNSIGNED_CALLS_RECEIVED, STIR_VERIFICATIONS_FAILED, STIR_VERIFIED
from proxy.registrar.lookup import Target
from proxy.transaction.timers import TimerOwner

_PASSPORT_REUSE_WINDOW_S: Final = 10  # a later attempt, such as a failover, gets a fresh iat
_CALL_STATE_CLEANUP_INTERVAL_S: Final = 1.0
_MAX_POLLS_FOR_FINAL_RESPONSE: Final = 3_600


class StirShakenCallState(TimerOwner):
    """The STIR/SHAKEN state of one INVITE: its signature and its verification result.

    The object removes itself from the table `call_states_by_invite` once the INVITE has a final
    response.
    """

    def __init__(
        self, request: ProxyRequest, call_states_by_invite: dict[ForwardingState, StirShakenCallState]
    ) -> None:
        self.request = request
        self.call_states_by_invite = call_states_by_invite
        self.verification_result: Verdict | None = None
        self.verified_caller = ""
        self.last_marked: object = None  # the verdict, Request-URI and header changes when `verstat` was set
        # The time of ringing before a diversion does not count towards the age of the received PASSporTs.
        self.received_at = request.worker.wall
        self.key_name = ""
        self.attestation_level = ""  # empty until the policy calls `attest`
        self.requested_origid = ""
        self.signed_origid = ""  # empty unless this server has added a `shaken` PASSporT
        self.signed_at_unix_s = 0
        # the Request-URI and header changes when it was signed
        self.signed_uri_and_headers: object = None
        self.added_header_lines: list[bytes] = []
        self.cdr_fields_stored_in_dialog: dict[bytes, bytes] = {}

    def copy_from(self, original: StirShakenCallState) -> None:
        """Take the verdict and the signature of the INVITE that this one is a copy of."""
        self.verification_result = original.verification_result
        self.verified_caller = original.verified_caller
        self.last_marked = original.last_marked
        self.received_at = original.received_at
        self.key_name = original.key_name
        self.attestation_level = original.attestation_level
        self.requested_origid = original.requested_origid
        self.signed_origid = original.signed_origid
        self.signed_at_unix_s = original.signed_at_unix_s
        self.signed_uri_and_headers = original.signed_uri_and_headers
        self.added_header_lines = list(original.added_header_lines)
        self.cdr_fields_stored_in_dialog = original.cdr_fields_stored_in_dialog

    def on_timer(self, timer: int, now: float) -> None:
        """Discard this state if the INVITE has had its final response, and otherwise check again
        later. `timer` is the number of checks so far.
        """
        request = self.request
        fork = request.fork
        is_finished = request.final_status > 0 or request.dropped or (fork is not None and fork.final_status > 0)
        if is_finished or timer >= _MAX_POLLS_FOR_FINAL_RESPONSE:
            del self.call_states_by_invite[request.forwarding]
        else:
            request.worker.transaction_layer.timers.start(now, _CALL_STATE_CLEANUP_INTERVAL_S, self, timer + 1)

    def sign(self, signer: AuthenticationService) -> bool:
        """Sign the INVITE, replacing any header lines that an earlier signing has added.

        Return True if the request now has a `shaken` PASSporT.
        """
        request, verdict = self.request, self.verification_result
        lines = request.forwarding.header_changes().lines_to_insert
        if self.added_header_lines:
            lines[:] = [line for line in lines if line not in self.added_header_lines]
        old_lines = list(lines)
        may_divert = verdict is None or verdict.ok
        signature = signer.sign(request, self.attestation_level, self.requested_origid, may_divert, self.received_at)
        # Earlier lines stay listed, because a failed redirect restores the earlier changes.
        lines = request.forwarding.header_changes().lines_to_insert
        self.added_header_lines += [line for line in lines if line not in old_lines]
        self.signed_origid, self.signed_at_unix_s = signature.origid, request.worker.wall
        self.signed_uri_and_headers = self._current_uri_and_headers()
        self.update_cdr()
        return signature.has_passport

    def needs_new_signature(self) -> bool:
        """Return True if the request has changed or aged since it was signed."""
        if not self.attestation_level:
            return False
        is_recent = self.request.worker.wall - self.signed_at_unix_s < _PASSPORT_REUSE_WINDOW_S
        if is_recent and self.signed_uri_and_headers == self._current_uri_and_headers():
            return False
        # A policy may remove our Identity header on purpose, for a carrier that rejects it.
        own_identities = [line for line in self.added_header_lines if line.startswith(b"Identity:")]
        lines = self.request.forwarding.header_changes().lines_to_insert
        return not own_identities or any(line in lines for line in own_identities)

    def update_verstat(self, prefers_from: bool) -> None:
        """Set `verstat` if the call has a verdict, unless neither has changed since it was last set."""
        verdict = self.verification_result
        if verdict is not None and self.last_marked != (verdict, self._current_uri_and_headers()):
            set_verstat(self.request.forwarding, self.verified_caller, verdict.verstat, prefers_from)
            self.last_marked = verdict, self._current_uri_and_headers()

    def update_cdr(self) -> None:
        """Store the attestation, origid and verstat in the call's dialog, if it has one yet."""
        dialog, verdict = self.request.forwarding.dialog, self.verification_result
        if dialog is None:
            return
        level, origid = ("", "") if verdict is None else (verdict.attest, verdict.origid)
        if self.signed_origid:
            level, origid = self.attestation_level, self.signed_origid
        fields: dict[bytes, bytes] = {
            ATTEST_FIELD: level.encode(),
            ORIGID_FIELD: origid.encode(),
            VERSTAT_FIELD: b"" if verdict is None else verdict.verstat.encode(),
        }
        if fields != self.cdr_fields_stored_in_dialog:
            self.cdr_fields_stored_in_dialog = fields
            dialog.update_or_retry(lambda call: sum(call.put_optional_field(*field) for field in fields.items()))

    def _current_uri_and_headers(self) -> object:
        forwarding = self.request.forwarding
        changes = forwarding.header_changes()
        return forwarding.request_uri, changes.line_edits, tuple(changes.lines_to_insert)


class StirShaken(Feature):
    """One worker's STIR/SHAKEN signing and verification services, and the INVITEs that use them."""

    def __init__(self) -> None:
        self.signers: dict[str, AuthenticationService] = {}  # by key name; "" for the default key
        self.prefers_from = False  # whether the calling number is looked for in From first
        self.verifier: VerificationService | None = None
        self.call_states_by_invite: dict[ForwardingState, StirShakenCallState] = {}

    def attach_hooks(self, feature_registry: FeatureRegistry) -> None:
        """Register this feature's routing hooks, and move it to the front of `feature_registry.hooks_for_create_fork`.

        The `create_fork` hooks are called only until one of them creates a fork. In a later
        position, this feature's hook might never be called.
        """
        super().attach_hooks(feature_registry)
        feature_registry.hooks_for_create_fork = (self, *feature_registry.hooks_for_create_fork[:-1])

    def get_or_create_call_state(self, request: ProxyRequest) -> StirShakenCallState:
        """Return the STIR/SHAKEN state of an INVITE, creating it on first use."""
        call = self.call_states_by_invite.get(request.forwarding)
        if call is None:
            call = self.call_states_by_invite[request.forwarding] = StirShakenCallState(
                request, self.call_states_by_invite
            )
            worker = request.worker
            worker.transaction_layer.timers.start(worker.now, _CALL_STATE_CLEANUP_INTERVAL_S, call, 0)
        return call

    def copy_call_state(self, original: ProxyRequest, request: ProxyRequest) -> None:
        """Give the copy of an INVITE, which routes a parallel forward, the verdict and signature of the original."""
        if (state := self.call_states_by_invite.get(original.forwarding)) is not None:
            self.get_or_create_call_state(request).copy_from(state)

    def before_relay(self, request: ServerRequest, targets: list[Target] | None) -> None:
        """Bring `verstat` and the signature up to date with the policy's changes and the time."""
        call = self.call_states_by_invite.get(request.forwarding)
        if call is None:
            return
        signer = self.signers.get(call.key_name) if call.needs_new_signature() else None
        call.update_verstat(self.prefers_from)
        if signer is not None:
            call.sign(signer)
        else:
            call.update_cdr()

    def create_fork(self, forwarding_state: ForwardingState) -> None:
        """Store the STIR/SHAKEN CDR fields in the call's dialog record.

        Despite its name, this method creates no fork. It uses the `create_fork` routing hook only
        because that runs when the INVITE is first forwarded. Automatic dialog tracking does not
        create the record before then.
        """
        call = self.call_states_by_invite.get(forwarding_state)
        if call is not None:
            call.update_cdr()


def attest(request: ProxyRequest, level: str, origid: str | None = None, key: str | None = None) -> bool:
    """Sign an initial INVITE, or add a `div` PASSporT if it is signed and is being forwarded.

    If the policy changes the numbers afterwards, the request is signed again when it is relayed.

    Args:
        request: The request. Anything but an initial INVITE is left unchanged.
        level: The attestation level: "A", "B" or "C".
        origid: The origination identifier. The default is a UUID for this call.
        key: The name of a key in `[stir] keys`. The default is `[stir] key`.

    Returns:
        True if the request now has a `shaken` PASSporT, ours or a received one. False if it
        cannot be signed because the caller or the callee has no telephone number.

    Raises:
        ValueError: `level`, `origid` or `key` is invalid.
        RuntimeError: `[stir] key` is not set.
    """
    if level not in ATTESTATION_LEVELS:
        raise ValueError(f'the attestation level must be "A", "B" or "C", not {level!r}')
    if origid is not None and not ORIGID_PATTERN.fullmatch(origid):
        raise ValueError(f"origid must be 1 to 128 printable ASCII characters, not {origid!r}")
    feature = request.worker.features.get(StirShaken)
    signer = None if feature is None else feature.signers.get(key or "")
    if feature is None or signer is None:
        if key:
            raise ValueError(f"[stir] keys has no key {key!r}")
        raise RuntimeError("attest() needs [stir] key and certificate_url")
    if not request.forwarding.is_invite or request.in_dialog:
        return False
    call = feature.get_or_create_call_state(request)
    call.attestation_level, call.requested_origid, call.key_name = level, origid or "", key or ""
    return call.sign(signer)


@cython.locals(  # type: ignore[untyped-decorator]
    request=ProxyRequest, forwarding=ForwardingState, feature=StirShaken, call=StirShakenCallState
)
async def verify_caller(request: ProxyRequest) -> Verdict:
    """Verify the caller ID of an initial INVITE, and set `verstat` in the forwarded request.

    A failure does not reject the call. Any other request is left unchanged and counts as unsigned.

    Raises:
        RuntimeError: `[stir] authorities` is not set.
    """
    feature = request.worker.features.get(StirShaken)
    if feature is None or feature.verifier is None:
        raise RuntimeError("verify_caller() needs [stir] authorities")
    forwarding = request.forwarding
    if not forwarding.is_invite or request.in_dialog:
        return UNSIGNED_VERDICT
    call = feature.get_or_create_call_state(request)
    call.verified_caller = calling_number(forwarding, feature.prefers_from)
    verdict: Verdict = await feature.verifier.verify(request, call.verified_caller, call.received_at)
    if call.verification_result is None:  # the policy runs again for each redirect
        failure = (
            STIR_UNSIGNED_CALLS_RECEIVED if verdict.status == STATUS_USE_IDENTITY_HEADER else STIR_VERIFICATIONS_FAILED
        )
        request.worker.counters.add(STIR_VERIFIED if verdict.ok else failure, 1)
    call.verification_result = verdict
    call.update_verstat(feature.prefers_from)
    call.update_cdr()
    return verdict


def drop_certificate(worker: WorkerContext, url: bytes) -> None:
    """Remove the certificate at `url` from a worker's cache, or all certificates if `url` is empty."""
    feature = worker.features.get(StirShaken)
    if feature is not None and feature.verifier is not None:
        feature.verifier.certificate_cache.drop(url.decode())
