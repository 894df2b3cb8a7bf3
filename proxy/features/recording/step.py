"""The one repeatable step that brings a call's subscriptions and its recorder in line with its record."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple

from proxy.dialog.dialog import Dialog
from proxy.dialog.recording import RecordingPhase, RecordingState, load_recording, put_recording
from proxy.features.media.anchoring import MediaAnchor
from proxy.features.recording import sdp
from proxy.features.recording.recorded_call import RecordedCall, digest, update_recording
from proxy.features.recording.recorder import Recorder
from proxy.features.recording.subscriptions import Subscriptions
from proxy.features.uac.leg import Legs
from proxy.limits.counters import MS_UNRECORDED, RECORDING_PAUSES

NEVER: Final = -1
_CHANGE_POLL_MS: Final = 100  # the end of a change that another worker makes is not reported
_RETRY_MS: Final = 1_000
_MAX_RELAY_RETRY_MS: Final = 30_000
_INCOMPLETE: Final = b"-"  # as `subscribed_digest`: audio may flow, but the subscriptions must be made again


class _RelayOffers(NamedTuple):
    media_digest: bytes  # of the call's session when the relay made them
    sdps: list[bytes]  # empty if the relay has failed
    retry_at_ms: int = 0


class RecordingStep:
    """One worker's work on the recording of the call under `key`. All that another worker needs is in the record."""

    def __init__(self, legs: Legs, key: bytes, on_change: Callable[[], None]) -> None:
        self._legs, self._worker, self._key = legs, legs.worker, key
        self._recorder = Recorder(legs, key, on_change)
        self._offers: _RelayOffers | None = None
        self._settled_inputs: list[object] | None = None  # of the last step that left nothing to do
        self._relay_failures = 0
        self._has_warned = False
        self.moved_at_ms = 0  # when the parties left the subscribed session, if no step has seen that yet

    def _load(self) -> RecordedCall | None:
        call = self._legs.client.load_owned_dialog(self._key)
        state = None if call is None else load_recording(call)
        return None if call is None or state is None else RecordedCall(self._legs.tracker, call, state)

    async def run(self) -> int:
        """Take the step. Return the ms after which to repeat it even if nothing happens, or `NEVER`."""
        if (recorded := self._load()) is None:
            return NEVER
        if not recorded.call.is_live:
            self._finish(recorded.call, recorded.state)
            return NEVER
        if not recorded.call.answered_ms:
            return _RETRY_MS
        delay_ms = self._recorder.check(recorded.call, recorded.state)
        inputs = self._list_inputs(recorded)
        if inputs != self._settled_inputs or recorded.is_changing:
            self._share_with_bridged_call(recorded)
            is_done = await self._synchronize()
            is_settled = is_done and recorded.state.phase != RecordingPhase.UNRECORDED
            self._settled_inputs = inputs if is_settled else None
            delay_ms = delay_ms if is_done else min(delay_ms, _RETRY_MS)
        if recorded.is_changing:
            return min(delay_ms, _CHANGE_POLL_MS)
        return min(delay_ms, _RETRY_MS) if recorded.session.previous_relay else delay_ms  # a move may be abandoned

    def _list_inputs(self, recorded: RecordedCall) -> list[object]:
        calls = [(x.version, x.media_relay_state, x.transfer_state, load_recording(x)) for x in recorded.calls]
        return [*calls, self._recorder.load_session(recorded.state)]

    async def _synchronize(self) -> bool:
        """End the subscriptions that must not stay, and make those that are missing. Return False after a failure."""
        recorded, moved_at_ms, self.moved_at_ms = self._load(), self.moved_at_ms, 0
        if recorded is not None and self._must_unsubscribe(recorded):
            if not await self._unsubscribe(recorded):
                return False
            recorded = self._load()
        if recorded is None or not recorded.call.is_live:
            return True
        call, state = recorded.call, recorded.state
        if recorded.is_idle:
            self._recorder.hang_up(call, state)
            return self._enter_phase(call, RecordingPhase.IDLE)
        if recorded.is_paused:
            if (session := self._recorder.load_session(state)) is not None:
                self._recorder.agree_on(call, state, sdp.as_inactive(session.own_sdp), recorded.build_metadata())
            return self._enter_phase(call, RecordingPhase.PAUSED)
        if state.phase != RecordingPhase.RECORDING or not state.source_tags:
            self._enter_phase(call, RecordingPhase.UNRECORDED, moved_at_ms)
        if not recorded.session.relay_name and not self._has_warned:
            self._has_warned = True
            self._worker.log.warning("cannot record a call without anchor_media()", call_id=call.call_id)
        is_exchange_pending = state.subscribed_digest and not recorded.session.answerer_tag
        return recorded.is_moving or is_exchange_pending or not recorded.source_tags or await self._subscribe(recorded)

    # -- the relay --------------------------------------------------------------------------------

    def _must_unsubscribe(self, recorded: RecordedCall) -> bool:
        state, session = recorded.state, self._recorder.load_session(recorded.state)
        if not state.source_tags:
            return False
        has_lost_recorder = session is None or not sdp.is_receiving(session.recorder_sdp)
        if recorded.is_paused or recorded.is_idle or (state.subscribed_digest and has_lost_recorder):
            return True
        is_same_session = recorded.relay_session == (state.relay_name, state.relay_call_id)
        return not recorded.is_moving and not (
            is_same_session and state.source_tags.split(b"\n") == recorded.source_tags
        )

    def _subscriptions(self, relay_name: bytes, call_id: bytes) -> Subscriptions:
        return Subscriptions(self._worker.features[MediaAnchor].relay_client, relay_name, call_id)

    async def _unsubscribe(self, recorded: RecordedCall) -> bool:
        state, self._offers = recorded.state, None
        subscriptions = self._subscriptions(state.relay_name, state.relay_call_id)
        if not recorded.is_moving and recorded.relay_session != (state.relay_name, state.relay_call_id):
            subscriptions.end_without_waiting()  # both parties have left that session, and its relay may be gone
        elif not await subscriptions.end():
            return False

        def forget(stored: RecordingState) -> None:
            stored.source_tags = stored.subscribed_digest = b""

        return update_recording(recorded.call, forget)

    async def _subscribe(self, recorded: RecordedCall) -> bool:
        """Offer the relay's streams to a recorder. Once that has answered, have the relay send them."""
        call, state, session = recorded.call, recorded.state, self._recorder.load_session(recorded.state)
        is_encrypted = state.profile == b"srtp" or (not state.profile and recorded.is_encrypted)
        recorder_sdp, metadata = session.recorder_sdp if session else b"", recorded.build_metadata()
        media_digest = digest(call.media_relay_state, b"%d" % is_encrypted)
        subscribed_digest = digest(media_digest, metadata, recorder_sdp)
        if session and session.agreed_digest and state.subscribed_digest == subscribed_digest:
            return True
        is_receiving = session is not None and sdp.is_receiving(recorder_sdp)
        if session and not is_receiving and not sdp.is_inactive(session.own_sdp):
            return True  # the recorder has paused by itself
        if self._offers is None or self._offers.media_digest != media_digest or self._is_relay_retry_due(self._offers):
            await self._request_offers(recorded, media_digest, is_encrypted)
            if self._offers and self._offers.sdps and state.recorders and not is_receiving:
                # A renewed subscription sends to its former address at once, which may by now be another call's.
                await self._subscriptions(*recorded.relay_session).answer([*map(sdp.as_null_answer, self._offers.sdps)])
            return await self._synchronize() if self._offers is not None else False  # the call may have changed
        first_codec = sdp.find_first_codec(
            session.own_sdp if session else recorded.session.sdp_from(recorded.ends[1].tag)
        )
        offer = self._offers.sdps and sdp.build_offer(self._offers.sdps, first_codec, recorded.secret_keys)
        if not offer:
            return False
        if not self._recorder.agree_on(call, state, offer, metadata) or not is_receiving:
            return True
        subscriptions = self._subscriptions(*recorded.relay_session)
        if not update_recording(call, partial(_mark_as_subscribed, _INCOMPLETE)):
            return False
        if not await subscriptions.answer(sdp.split_answer(recorder_sdp, offer, self._offers.sdps)):
            self._note_relay_failure(call, media_digest)
            return False
        self._relay_failures = 0
        is_stored = update_recording(call, partial(_mark_as_subscribed, subscribed_digest))
        return is_stored and self._enter_phase(call, RecordingPhase.RECORDING)

    def _is_relay_retry_due(self, offers: _RelayOffers) -> bool:
        return not offers.sdps and self._worker.wall_ms >= offers.retry_at_ms

    async def _request_offers(self, recorded: RecordedCall, media_digest: bytes, is_encrypted: bool) -> None:
        def assign(stored: RecordingState) -> bool:
            stored.relay_name, stored.relay_call_id = recorded.relay_session
            stored.source_tags = b"\n".join(recorded.source_tags)
            stored.subscribed_digest = stored.subscribed_digest and _INCOMPLETE
            stored.profile = b"srtp" if is_encrypted else stored.profile
            return not stored.wants_pause  # it has been confirmed, because there was no subscription

        self._offers = None
        if update_recording(recorded.call, assign):
            sdps = await self._subscriptions(*recorded.relay_session).request(recorded.source_tags, is_encrypted)
            self._offers = _RelayOffers(media_digest, sdps or [])
            if sdps is None:
                self._note_relay_failure(recorded.call, media_digest)

    def _note_relay_failure(self, call: Dialog, media_digest: bytes) -> None:
        delay_ms = min(_RETRY_MS << min(self._relay_failures, 5), _MAX_RELAY_RETRY_MS)
        self._offers = _RelayOffers(media_digest, [], self._worker.wall_ms + delay_ms)
        self._relay_failures += 1
        self._enter_phase(call, RecordingPhase.UNRECORDED)

    # -- the record -------------------------------------------------------------------------------

    def _enter_phase(self, call: Dialog, phase: RecordingPhase, at_ms: int = 0) -> bool:
        """Store a change of the phase, and count what the former one has cost. Return False if the write has failed."""
        call.reload()
        before = load_recording(call)
        if before is None or before.phase == phase:
            return True

        def assign(state: RecordingState) -> None:
            state.enter_phase(phase, call, at_ms or call.ended_ms or self._worker.wall_ms)
            state.counted_unrecorded_ms = state.total_unrecorded_ms(call)

        if not update_recording(call, assign) or (after := load_recording(call)) is None:
            return False
        self._worker.counters.add(RECORDING_PAUSES, after.pause_count - before.pause_count)
        self._worker.counters.add(MS_UNRECORDED, max(after.counted_unrecorded_ms - before.counted_unrecorded_ms, 0))
        return True

    def _share_with_bridged_call(self, recorded: RecordedCall) -> None:
        """Give the bridged call what it needs to continue the recording, in case the next transfer ends this call."""
        own = recorded.state
        inherited = RecordingState(own.gateway_set, own.profile, own.headers, session_id=own.session_id)
        inherited.requested_ms = inherited.phase_since_ms = max(self._worker.wall_ms, own.requested_ms + 1)
        inherited.phase, is_leading = RecordingPhase.IDLE, not recorded.is_idle or not recorded.session.relay_name

        def share(partner: Dialog) -> bool:
            own_state, state = load_recording(recorded.call) or own, load_recording(partner) or replace(inherited)
            state.wants_pause |= own_state.wants_pause
            if is_leading and state.gateway_set == own.gateway_set and not state.recorders:
                state.session_id = own.session_id
                state.profile = own.profile if own.profile == b"srtp" else state.profile
            return put_recording(partner, state)

        for partner in recorded.calls[1:]:
            partner.keeps_owner = True
            if partner.update(share):
                for observer in self._legs.client.observers:
                    observer.on_media_changing(partner)

    def _finish(self, call: Dialog, state: RecordingState) -> None:
        if state.source_tags and state.phase != RecordingPhase.IDLE:
            self._subscriptions(state.relay_name, state.relay_call_id).end_without_waiting()
        self._recorder.hang_up(call, state)
        self._enter_phase(call, RecordingPhase.IDLE)


def _mark_as_subscribed(subscribed_digest: bytes, state: RecordingState) -> None:
    state.subscribed_digest = subscribed_digest
