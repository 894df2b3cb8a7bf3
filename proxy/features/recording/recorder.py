"""A call's dialog with its current recorder: the recording session of RFC 7866."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from proxy.constants import VIA_BRANCH_MAGIC_COOKIE
from proxy.core.proxy_request import ProxyRequest, create_invite_on_behalf_of_user
from proxy.dialog.bridge import CallPartyReference, SerializableDialogData
from proxy.dialog.dialog import Dialog
from proxy.dialog.layout import FLAG_RECORDER_LEG
from proxy.dialog.recording import RecordingPhase, RecordingState, load_recording
from proxy.dialog.view import DialogView
from proxy.features.b2bua.refer import derive_dialog_key_for_new_call
from proxy.features.gateways.failover import Gateways, relay_to
from proxy.features.recording import sdp
from proxy.features.recording.recorded_call import digest, update_recording
from proxy.features.uac.change import Change, LegState, Outcome, Result
from proxy.features.uac.leg import Leg, Legs
from proxy.gateways.gateway import Gateway
from proxy.gateways.routes import Routes
from proxy.limits.counters import RECORDER_FAILURES, RECORDER_SESSIONS
from proxy.shm.gateway_table import RESPONDS_TO_OPTIONS_FIELD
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
_FIELD: Final = b"recorder"
_PING_INTERVAL_MS: Final = 5_000
_RETRY_DELAYS_MS: Final = (1_000, 2_000, 4_000, 8_000, 16_000, 30_000)  # after each round through all recorders
_STABLE_AFTER_MS: Final = 30_000  # a recorder that fails later starts a new round
_MAX_LISTED_RECORDERS: Final = 10  # per CDR; the latest are kept


@dataclass(slots=True)
class RecorderSession(SerializableDialogData):
    """What has been negotiated with a recorder. It is stored in the record of that dialog."""

    name: bytes = b""  # of the gateway
    own_sdp: bytes = b""  # always with version 1
    version: int = 1  # of the last SDP that was sent
    recorder_sdp: bytes = b""
    agreed_digest: bytes = b""  # of the SDP and the metadata; empty while the recorder may have others

    @classmethod
    def load(cls, dialog: DialogView) -> RecorderSession:
        """Return a copy of the state in the record of a recorder's dialog."""
        return cls.decode(dialog.get_optional_field(_FIELD))

    def store(self, dialog: Dialog) -> bool:
        """Store the state. Return False if the write has failed."""
        dialog.update(Dialog.put_optional_field, _FIELD, self.encode())
        return not dialog.commit_failed


class Recorder:
    """Opens, updates, watches and replaces the recorder of the call under `key`. `on_change` follows each result."""

    def __init__(self, legs: Legs, key: bytes, on_change: Callable[[], None]) -> None:
        self._legs, self._worker, self._key, self._on_change = legs, legs.worker, key, on_change
        self._invited_key = b""  # of this worker's INVITE, while it has no result
        self._gateway_name = b""
        self._heard_at_ms = self._pinged_at_ms = self._worker.wall_ms
        self._waiting_since_ms = 0  # for the response to a ping or a re-INVITE
        self._has_answered_ping = False

    def _find_leg(self, key: bytes) -> tuple[Leg, Dialog] | None:
        dialog = self._legs.tracker.get_dialog(key) if key else None
        callees = [] if dialog is None or not dialog.is_live else [each for each in dialog.callees if each.is_confirmed]
        return (self._legs.leg(callees[0].reference), dialog) if dialog and callees else None

    def load_session(self, state: RecordingState) -> RecorderSession | None:
        """Return the session with the current recorder; None unless one has answered and is still there."""
        found = self._find_leg(state.leg_key)
        session = None if found is None else RecorderSession.load(found[1])
        return session if session is not None and session.recorder_sdp else None

    # -- offers -----------------------------------------------------------------------------------

    def agree_on(self, call: Dialog, state: RecordingState, offer: bytes, metadata: bytes) -> bool:
        """Return True if a recorder has accepted this offer and metadata. Otherwise send them, if that is possible."""
        found, session = self._find_leg(state.leg_key), self.load_session(state)
        if found is None or session is None:
            if not state.leg_key and self._worker.wall_ms >= state.retry_at_ms:
                self._invite(call, state, offer, metadata)
            return False
        (leg, dialog), offer = found, sdp.with_agreed_suites(offer, session.recorder_sdp)
        if session.agreed_digest == digest(offer, metadata):
            return True
        session.agreed_digest, session.version = b"", session.version + 1
        if leg.state is LegState.IDLE and session.store(dialog):
            on_result = partial(self._on_result, state.leg_key, offer, metadata)
            change = Change(sdp.with_version(offer, session.version), on_result, headers=_REQUIRE_LINE + state.headers)
            change.attachment, change.contact_parameters = metadata, FEATURE_TAG
            change.on_postponed = self._on_heard
            self._waiting_since_ms = self._worker.wall_ms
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
        self._invited_key, self._gateway_name = key, b""
        leg = self._legs.leg(CallPartyReference(key, b"", b"", False))
        dialog = leg.invite(request, source, call.key, partial(self._on_result, key, offer, metadata))
        if dialog is not None:
            dialog.update_or_retry(_mark_as_recorder_leg, call.sharing_tag)
            request.run(partial(self._relay_to_next_recorder, state))

    async def _relay_to_next_recorder(self, state: RecordingState, request: ProxyRequest) -> None:
        """Route the INVITE to one recorder, which must answer within the response timeout of its set."""
        routes, timeout_s = Routes(self._list_candidates(state, b"")), self._timeout_ms(state) / 1_000
        routes.set_name = state.gateway_set.decode()
        if routes:
            result = await relay_to(request, routes, None, 1, (), timeout_s, timeout_s)
            self._gateway_name = result.tried[0].name_bytes if result.tried else b""
        else:
            request.reply(503)

    def _list_candidates(self, state: RecordingState, excluded: bytes) -> list[Gateway]:
        """Return the recorders that have not failed in this round, in the order of their set."""
        gateways, failed = self._worker.features.get(Gateways), [*state.failed_recorders.splitlines(), excluded]
        members = None if gateways is None else gateways.sets.get(state.gateway_set.decode())
        if gateways is None or members is None:
            return []
        selector = gateways.create_gateway_selector(members, self._worker, None, "")
        ordered = iter(partial(selector.next_gateway, self._worker.wall_ms), None)
        return [each for each in ordered if each.name_bytes not in failed]

    def _timeout_ms(self, state: RecordingState) -> int:
        gateways = self._worker.features.get(Gateways)
        return (
            0 if gateways is None else round(gateways.get_timeouts(state.gateway_set.decode()).response_timeout * 1e3)
        )

    def _on_result(self, key: bytes, offer: bytes, metadata: bytes, result: Result) -> None:
        """Store a recorder's answer to an INVITE or a re-INVITE, or give the recorder up."""
        is_initial, (call, state) = key == self._invited_key, self._load(key)
        self._invited_key = b"" if is_initial else self._invited_key
        found = self._find_leg(key)
        session = RecorderSession(self._gateway_name) if found is None or is_initial else RecorderSession.load(found[1])
        is_usable = result.outcome is Outcome.ACCEPTED and sdp.is_acceptable(result.sdp, offer)
        if is_usable:
            session.own_sdp, session.recorder_sdp = sdp.with_agreed_suites(offer, result.sdp), result.sdp
            session.agreed_digest = digest(session.own_sdp, metadata)
        if call is None or state is None:
            self._legs.end_own_call(key)
        elif found is None or not is_usable or not session.store(found[1]):
            cause = (
                "its answer is unusable" if result.outcome is Outcome.ACCEPTED else result.status_line.decode("latin-1")
            )
            self._give_up(call, state, session.name, cause)
        elif is_initial:
            found[0].confirm()
            self._worker.counters.add(RECORDER_SESSIONS, 1)
            self._has_answered_ping, self._pinged_at_ms = False, self._worker.wall_ms
            update_recording(call, partial(_list_recorder, session.name))
        self._on_heard()
        self._on_change()

    def _load(self, leg_key: bytes) -> tuple[Dialog | None, RecordingState | None]:
        """Return the call and its recording, unless that has ended or has another recorder."""
        call = self._legs.tracker.get_dialog(self._key)
        state = load_recording(call) if call is not None and call.is_live else None
        return (call, state) if state is not None and state.leg_key == leg_key else (None, None)

    # -- failures ---------------------------------------------------------------------------------

    def check(self, call: Dialog, state: RecordingState) -> int:
        """Ping the recorder, or give it up if it is gone or silent. Return the ms until this is needed again."""
        now_ms, key = self._worker.wall_ms, state.leg_key
        if not key or key == self._invited_key:
            return state.retry_at_ms - now_ms if state.retry_at_ms > now_ms else _PING_INTERVAL_MS
        found, session = self._find_leg(key), self.load_session(state)
        if found is None or session is None:
            ended = self._legs.tracker.get_dialog(key)
            name = b"" if ended is None else RecorderSession.load(ended).name
            self._give_up(call, state, name, "it has hung up" if name else "the INVITE was interrupted")
            return 0
        if self._waiting_since_ms:
            overdue_ms = now_ms - self._waiting_since_ms - self._timeout_ms(state)
            is_silent = overdue_ms >= 0 and (
                found[0].state is LegState.PENDING or self._responds_to_pings(session.name)
            )
            # Silence may be this node's fault, so the only recorder keeps the call until the request times out.
            if is_silent and self._list_candidates(state, session.name):
                self._give_up(call, state, session.name, "it does not respond", self._heard_at_ms)
                return 0
            return -overdue_ms if overdue_ms < 0 else _PING_INTERVAL_MS
        if now_ms >= self._pinged_at_ms + _PING_INTERVAL_MS:
            self._waiting_since_ms = self._pinged_at_ms = now_ms
            found[0].ping(partial(self._on_ping_status, key, session.name))
            return self._timeout_ms(state)
        return self._pinged_at_ms + _PING_INTERVAL_MS - now_ms

    def _responds_to_pings(self, name: bytes) -> bool:
        gateways = self._worker.features.get(Gateways)
        gateway = None if gateways is None else gateways.gateway(name.decode())
        if self._has_answered_ping or gateways is None or gateway is None:
            return self._has_answered_ping
        return bool(gateways.state_table.read_u32(gateway.state_table_row, RESPONDS_TO_OPTIONS_FIELD))

    def _on_heard(self) -> None:
        self._heard_at_ms, self._waiting_since_ms = self._worker.wall_ms, 0

    def _on_ping_status(self, key: bytes, name: bytes, status: int) -> None:
        call, state = self._load(key)
        if call is None or state is None or not call.is_owned():
            return
        if status == 481 or (status == 408 and self._responds_to_pings(name)):
            cause = "it has lost the session" if status == 481 else "it does not respond"
            self._give_up(call, state, name, cause, self._heard_at_ms)
            self._on_change()
        else:
            self._has_answered_ping |= status != 408
            self._on_heard()

    def _give_up(self, call: Dialog, state: RecordingState, name: bytes, cause: str, heard_at_ms: int = 0) -> None:
        """End a failed recorder's dialog, and plan the next INVITE. The gap starts at `heard_at_ms`, or else now."""
        now_ms, dialog = self._worker.wall_ms, self._legs.tracker.get_dialog(state.leg_key)
        if dialog is not None and 0 < dialog.answered_ms < now_ms - _STABLE_AFTER_MS:
            state.failed_recorders, state.failure_count = b"", 0
        has_next = bool(self._list_candidates(state, name)) and bool(name or not state.failure_count)
        delay_ms = 0 if has_next else _RETRY_DELAYS_MS[min(state.failure_count, len(_RETRY_DELAYS_MS) - 1)]

        def assign(stored: RecordingState) -> None:
            stored.leg_key, stored.retry_at_ms = b"", now_ms + delay_ms
            stored.failed_recorders = state.failed_recorders + name + b"\n" if has_next else b""
            stored.failure_count = state.failure_count + (not has_next or not name)
            if stored.phase == RecordingPhase.RECORDING:
                stored.enter_phase(RecordingPhase.UNRECORDED, call, heard_at_ms or now_ms)

        if update_recording(call, assign):
            self._worker.counters.add(RECORDER_FAILURES, 1)
            recorder = name or state.gateway_set
            self._worker.log.warning("recorder has failed", recorder=recorder, cause=cause, call_id=call.call_id)
            self._legs.end_own_call(state.leg_key)
            self._on_heard()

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
