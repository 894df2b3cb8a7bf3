"""A call's dialog with its current recorder: the recording session of RFC 7866."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from proxy.constants import VIA_BRANCH_MAGIC_COOKIE
from proxy.core.proxy_request import create_invite_on_behalf_of_user
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.layout import FLAG_RECORDER_LEG
from proxy.dialog.encoding.optional_fields import RECORDER_FIELD
from proxy.dialog.feature_state.bridge import CallPartyReference, SerializableDialogData
from proxy.dialog.feature_state.recording import RecordingPhase, RecordingState, load_recording
from proxy.dialog.states import EndReason
from proxy.dialog.tracker import DialogTracker
from proxy.dialog.view import DialogView, Party
from proxy.features.b2bua.refer import derive_dialog_key_for_new_call
from proxy.features.recording import sdp
from proxy.features.recording.accounts import Accounts
from proxy.features.recording.check_schedule import CHECK_TOLERANCE_MS, SentinelGroups
from proxy.features.recording.recorded_call import digest, update_recording
from proxy.features.recording.recorder_check import RecorderCheck
from proxy.features.recording.recorder_set import RecorderSet
from proxy.features.uac.change import Change, LegState, Outcome, Result
from proxy.features.uac.leg import Leg, Legs
from proxy.limits.counters import RECORDER_FAILURES, RECORDER_SESSIONS
from proxy.sip.address import parse_address
from proxy.sip.message import parse
from proxy.sip.multipart import attach_to_sdp

FEATURE_TAG: Final = b";+sip.src"
_REQUIRE_LINE: Final = b"Require: siprec\r\n"
_INVITE: Final = (
    b"INVITE sip:recorder@%(host)b SIP/2.0\r\nVia: SIP/2.0/UDP %(host)b;branch=%(branch)b\r\nMax-Forwards: 70\r\n"
    b"From: <sip:recording@%(host)b>;tag=%(tag)b\r\nTo: <sip:recorder@%(host)b>\r\nCall-ID: %(call_id)b\r\n"
    b"CSeq: 1 INVITE\r\nContact: <sip:recording@%(host)b>" + FEATURE_TAG + b"\r\n"
    b"Allow: INVITE, ACK, CANCEL, BYE, OPTIONS, UPDATE\r\n%(headers)b"
    b"Content-Type: %(type)b\r\nContent-Length: %(length)d\r\n\r\n%(body)b"
)
_RETRY_DELAYS_MS: Final = (1_000, 2_000, 4_000, 8_000, 16_000, 30_000)  # after each round through all recorders
# After those rounds, for recorders that accept a call and drop it again. Each attempt takes four of the relay's ports,
# which versions before 14.1 free only at the end of the call.
_FLAPPING_RETRY_DELAY_MS: Final = 300_000
_STABLE_AFTER_MS: Final = 30_000  # a recorder that fails later starts a new round
_MAX_LISTED_RECORDERS: Final = 10  # per CDR; the latest are kept


@dataclass(slots=True)
class RecorderSession(SerializableDialogData):
    """The session state negotiated with a recorder. It is stored in the record of that dialog."""

    name: bytes = b""  # of the gateway
    own_sdp: bytes = b""  # always with version 1
    version: int = 1  # of the last SDP that was sent
    recorder_sdp: bytes = b""
    agreed_digest: bytes = b""  # of the SDP and the metadata; empty while the recorder may have others
    solicited_cseq: int = 0  # of the recorder's re-INVITE without SDP, while its ACK with the answer is missing

    @classmethod
    def load(cls, dialog: DialogView) -> RecorderSession:
        """Return a copy of the state in the record of a recorder's dialog."""
        return cls.decode(dialog.get_optional_field(RECORDER_FIELD))

    def store(self, dialog: Dialog) -> bool:
        """Store the state. Return False if the write has failed."""
        dialog.update(Dialog.put_optional_field, RECORDER_FIELD, self.encode())
        return not dialog.commit_failed


def _find_recorder(tracker: DialogTracker, leg_key: bytes) -> Party | None:
    dialog = tracker.get_dialog(leg_key) if leg_key else None
    callees = [] if dialog is None or not dialog.is_live else dialog.callees
    return next((each for each in callees if each.is_confirmed), None)


def load_recorder_session(tracker: DialogTracker, state: RecordingState) -> RecorderSession | None:
    """Return a recording's session with its current recorder; None unless one has answered and is still there."""
    recorder = _find_recorder(tracker, state.leg_key)
    session = None if recorder is None else RecorderSession.load(recorder.dialog)
    return session if session is not None and session.recorder_sdp else None


class Recorder:
    """Opens, updates, watches and replaces the recorder of the call under `key`. `on_change` follows each result."""

    def __init__(self, legs: Legs, key: bytes, accounts: Accounts, on_change: Callable[[], None]) -> None:
        self._legs, self._worker, self._key, self._on_change = legs, legs.worker, key, on_change
        self._accounts = accounts
        self._set = RecorderSet(legs.worker)
        self._invited_key = b""  # of this worker's INVITE, while it has no result
        self.check: RecorderCheck | None = None  # of the latest session, unless that has been given up

    def _find_leg(self, key: bytes) -> tuple[Leg, Dialog] | None:
        recorder = _find_recorder(self._legs.tracker, key)
        return None if recorder is None else (self._legs.leg(recorder.reference), recorder.dialog)

    def load_session(self, state: RecordingState) -> RecorderSession | None:
        """Return the session with the current recorder; None unless one has answered and is still there."""
        return load_recorder_session(self._legs.tracker, state)

    def may_invite(self, state: RecordingState) -> bool:
        """Return True if the call has no recorder, and it is time to try the next one."""
        return not state.leg_key and (self._worker.wall_ms >= state.retry_at_ms or self._set.has_recorder_returned())

    def find_host(self, state: RecordingState, session: RecorderSession | None) -> str:
        """Return the address to which the audio is to go; before an answer, the host of the next recorder's URI."""
        if session is None:
            return self._set.select_host(state)
        return sdp.find_address(session.recorder_sdp) or self._set.find_host(session.name)

    def identify(self, state: RecordingState) -> tuple[bytes, ...]:
        """Return what tells the current recorder from others, also from those behind the same proxy."""
        party = _find_recorder(self._legs.tracker, state.leg_key)
        if party is None:
            return (state.leg_key,)
        hostport = party.contact.rpartition(b"@")[2].partition(b";")[0]
        return state.gateway_set, RecorderSession.load(party.dialog).name, party.address, hostport

    def _get_check(self, leg: Leg, state: RecordingState, name: bytes) -> RecorderCheck:
        if self.check is None or self.check.leg.reference != leg.reference:
            self._close_check()
            probe = None if self._set.allows_reinvite_checks(state) else partial(self._set.probe, name, self._key)
            self.check = RecorderCheck(leg, self._accounts, self._on_change, probe)
            if sentinel := self._worker.features[SentinelGroups].find_sentinel_check(self.identify(state)):
                self.check.learn_from(sentinel)
        return self.check

    def _close_check(self) -> None:
        if self.check is not None:
            self.check.close()
        self.check = None

    # -- offers -----------------------------------------------------------------------------------

    def agree_on(self, call: Dialog, state: RecordingState, offer: bytes, metadata: bytes) -> bool:
        """Return True if a recorder has accepted this offer and metadata. Otherwise send them, if that is possible."""
        found, session = self._find_leg(state.leg_key), self.load_session(state)
        if found is None or session is None:
            if self.may_invite(state):
                self._invite(call, state, offer, metadata)
            return False
        leg, dialog = found
        offer = sdp.with_origin_of(sdp.with_agreed_suites(offer, session.recorder_sdp), session.own_sdp)
        if session.agreed_digest == digest(offer, metadata):
            return True
        session.agreed_digest, session.version = b"", session.version + 1
        if leg.state is LegState.IDLE and session.store(dialog):
            on_result = partial(self._on_result, state.leg_key, offer, metadata)
            change = Change(sdp.with_version(offer, session.version), on_result, headers=_REQUIRE_LINE + state.headers)
            change.attachment, change.contact_parameters = metadata, FEATURE_TAG
            check = self._get_check(leg, state, session.name)
            change.on_postponed = partial(check.on_response, self._worker.wall_ms)
            check.on_request_sent(self._worker.wall_ms)
            leg.modify(change)
        return False

    def _invite(self, call: Dialog, state: RecordingState, offer: bytes, metadata: bytes) -> None:
        worker, number = self._worker, state.invite_count + 1
        seed = b"recorder %b %b %d" % (call.key, call.did, number)
        branch = worker.branch_and_route_signer.via_branch_for_own_request(seed)
        key = derive_dialog_key_for_new_call(call.key, branch.removeprefix(VIA_BRANCH_MAGIC_COOKIE))

        def assign(stored: RecordingState) -> bool:
            is_first, stored.leg_key, stored.invite_count = not stored.leg_key, key, number
            return is_first

        if not update_recording(call, assign):
            return
        self._legs.add_dependent_leg(call, key)
        listener = worker.server_identity.listener_by_socket.get(call.caller.socket, 0)
        (call_id, tag), (body, content_type) = key.split(b"\0"), attach_to_sdp(offer, metadata)
        fields = {b"host": worker.server_identity.contact_address(listener, b"").partition(b";")[0], b"branch": branch}
        fields |= {b"tag": tag, b"call_id": call_id, b"headers": _REQUIRE_LINE + state.headers, b"type": content_type}
        invite, source = (
            parse(_INVITE % (fields | {b"body": body, b"length": len(body)})),
            parse_address(b"127.0.0.1", 0),
        )
        request = create_invite_on_behalf_of_user(worker, invite, source, listener, None)
        request.is_transfer_invite = True
        self._invited_key = key
        leg = self._legs.leg(CallPartyReference(key, b"", b"", False))
        dialog = leg.invite(request, source, call.key, partial(self._on_result, key, offer, metadata))
        if dialog is not None:
            dialog.update_or_retry(_mark_as_recorder_leg, call.sharing_tag)
            request.run(partial(self._set.route_invite, state))

    def _on_result(self, key: bytes, offer: bytes, metadata: bytes, result: Result) -> None:
        """Store a recorder's answer to an INVITE or a re-INVITE, or give the recorder up."""
        is_initial, (call, state) = key == self._invited_key, self._load(key)
        self._invited_key = b"" if is_initial else self._invited_key
        found, answer = self._find_leg(key), sdp.with_both_streams(result.sdp)
        if found is None or is_initial:
            session = RecorderSession(self._set.invited_name)
        else:
            session = RecorderSession.load(found[1])
        is_usable = result.outcome is Outcome.ACCEPTED and sdp.is_acceptable(answer, offer)
        if is_usable:
            session.own_sdp, session.recorder_sdp = sdp.with_agreed_suites(offer, answer), answer
            session.agreed_digest = digest(session.own_sdp, metadata)
        if call is None or state is None:
            self._legs.end_own_call(key)
        elif is_usable and is_initial and self._may_find_better_recorder(state, session):
            self.give_up(call, state, session.name, "it does not take both streams")
        elif found is None or not is_usable or not session.store(found[1]):
            cause = (
                "its answer is unusable" if result.outcome is Outcome.ACCEPTED else result.status_line.decode("latin-1")
            )
            self.give_up(call, state, session.name, cause)
        else:
            if is_initial:
                found[0].confirm()
                self._worker.counters.add(RECORDER_SESSIONS, 1)
                update_recording(call, partial(_list_recorder, session.name))
            self._get_check(found[0], state, session.name).on_response(self._worker.wall_ms)
        self._on_change()

    def _may_find_better_recorder(self, state: RecordingState, session: RecorderSession) -> bool:
        """Return True if a new recorder leaves a gap for which the call would be ended, and another can be tried."""
        if not state.max_gap_ms or not sdp.list_unsent_streams(session.recorder_sdp):
            return False
        return bool(self._set.list_candidates(state, session.name))

    def _load(self, leg_key: bytes) -> tuple[Dialog | None, RecordingState | None]:
        """Return the call and its recording, unless that has ended or has another recorder."""
        call = self._legs.tracker.get_dialog(self._key)
        state = load_recording(call) if call is not None and call.is_live else None
        return (call, state) if state is not None and state.leg_key == leg_key else (None, None)

    # -- failures ---------------------------------------------------------------------------------

    def ping(self, state: RecordingState) -> None:
        """Ask the recorder whether it still has the session."""
        found, session = self._find_leg(state.leg_key), self.load_session(state)
        if found is not None and session is not None:
            self._get_check(found[0], state, session.name).run()

    def refresh_if_due(self, state: RecordingState) -> None:
        """Request a re-INVITE from the next step, if pings do not show that the recorder still has the session."""
        if self.check is None or not self.check.needs_refresh:
            return
        found, session = self._find_leg(state.leg_key), self.load_session(state)
        if found is not None and session is not None:
            session.agreed_digest = b""
            self.check.needs_refresh = not session.store(found[1])

    @property
    def stalls_at_ms(self) -> int:
        """The time at which `give_up_if_failed` must look at an overdue ping; 0 if there is none."""
        return 0 if self.check is None else self.check.stalls_at_ms

    def on_bye_accepted(self, leg_key: bytes) -> None:
        """Take the 2xx to the BYE at the end of a session as the recorder's last confirmation."""
        if self.check is not None and self.check.leg.reference.dialog_key == leg_key:
            self.check.on_response(self._worker.wall_ms)

    def give_up_if_failed(self, call: Dialog, state: RecordingState) -> bool:
        """Give the recorder up if it is gone or silent. Return True if so."""
        key = state.leg_key
        if not key or key == self._invited_key:
            return False
        found, session = self._find_leg(key), self.load_session(state)
        if found is None or session is None:
            ended = self._legs.tracker.get_dialog(key)
            name = b"" if ended is None else RecorderSession.load(ended).name
            if ended is not None and ended.end_reason == EndReason.UPSTREAM_BYE and self.check is not None:
                self.check.on_response(ended.ended_ms)  # its own BYE shows that it had the session until then
                if state.phase == RecordingPhase.RECORDING:
                    self._accounts.enter(RecordingPhase.UNRECORDED, ended.ended_ms)
            self.give_up(call, state, name, "it has hung up" if name else "the INVITE was interrupted")
            return True
        cause = self._find_failure(self._get_check(found[0], state, session.name), state, session.name)
        if cause:
            self.give_up(call, state, session.name, cause)
        return bool(cause)

    def _find_failure(self, check: RecorderCheck, state: RecordingState, name: bytes) -> str:
        """Return why a recorder that has answered is to be given up; empty if it is to stay."""
        if check.has_lost_session:
            return "it has lost the session"
        is_silent = check.silent_ms >= self._set.timeout_s(state) * 1_000 - CHECK_TOLERANCE_MS
        has_stalled = check.has_stalled and self._set.allows_early_failover(state)
        if not is_silent and not has_stalled and not check.is_unreachable:
            return ""
        # The fault may be this node's, so the only recorder keeps the call for as long as a transaction would wait.
        is_hopeless = check.silent_ms >= self._worker.transaction_layer.transaction_timeout_s * 1_000
        self._start_new_round_if_stable(state)
        if not is_hopeless and not self._set.list_candidates(state, name):
            return ""
        self._set.note_unreachable(name)
        return "it is unreachable" if check.is_unreachable else "it does not respond"

    def _start_new_round_if_stable(self, state: RecordingState) -> None:
        """Make the recorders that have failed candidates again, if the current one has worked for long enough."""
        dialog = self._legs.tracker.get_dialog(state.leg_key)
        if dialog is not None and 0 < dialog.answered_ms < self._worker.wall_ms - _STABLE_AFTER_MS:
            state.failed_recorders, state.failure_count = b"", 0

    def give_up(self, call: Dialog, state: RecordingState, name: bytes, cause: str) -> None:
        """End the dialog with the failed recorder `name`, and plan the next INVITE."""
        now_ms, dialog = self._worker.wall_ms, self._legs.tracker.get_dialog(state.leg_key)
        answered_ms = 0 if dialog is None else dialog.answered_ms
        self._start_new_round_if_stable(state)
        has_next = bool(self._set.list_candidates(state, name)) and bool(name or not state.failure_count)
        if has_next:
            delay_ms = 0
        elif state.failure_count < len(_RETRY_DELAYS_MS):
            delay_ms = _RETRY_DELAYS_MS[state.failure_count]
        else:
            delay_ms = _FLAPPING_RETRY_DELAY_MS if answered_ms else _RETRY_DELAYS_MS[-1]

        def assign(stored: RecordingState) -> None:
            stored.leg_key, stored.retry_at_ms = b"", now_ms + delay_ms
            stored.failed_recorders = state.failed_recorders + name + b"\n" if has_next else b""
            stored.failure_count = state.failure_count + (not has_next or not name)

        self._close_check()
        self._accounts.on_recorder_lost()
        if update_recording(call, assign):
            self._worker.counters.add(RECORDER_FAILURES, 1)
            recorder = name or state.gateway_set
            self._worker.log.warning("recorder has failed", recorder=recorder, cause=cause, call_id=call.call_id)
            self._legs.end_own_call(state.leg_key)

    def hang_up(self, call: Dialog, state: RecordingState) -> None:
        """End the dialog with the recorder, if there is one, because the call has nothing to record."""

        def forget(stored: RecordingState) -> None:
            stored.leg_key = b""

        if state.leg_key and update_recording(call, forget):
            self._legs.end_own_call(state.leg_key)


def _mark_as_recorder_leg(dialog: Dialog, sharing_tag: bytes) -> bool:
    dialog.flags |= FLAG_RECORDER_LEG
    dialog.sharing_tag = sharing_tag
    return True


def _list_recorder(name: bytes, state: RecordingState) -> None:
    state.recorders = b"\n".join([*state.recorders.splitlines(), name][-_MAX_LISTED_RECORDERS:])
