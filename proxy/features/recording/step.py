"""The one repeatable step that brings a call's subscriptions and its recorder in line with its record."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Final

from proxy.core.async_operations import AsyncOperation
from proxy.core.call_jobs import JobRunner
from proxy.dialog.dialog import Dialog
from proxy.dialog.feature_state.recording import RecordingPhase, RecordingState, load_recording, put_recording
from proxy.dialog.states import EndReason
from proxy.features.media.anchoring import MediaAnchor
from proxy.features.media.relay_location import is_on_peer_loopback
from proxy.features.recording import sdp
from proxy.features.recording.accounts import Accounts
from proxy.features.recording.check_schedule import CHECK_INTERVAL_MS, CHECK_TOLERANCE_MS, CheckSchedule
from proxy.features.recording.network import find_family, select_network
from proxy.features.recording.recorded_call import RecordedCall, digest, is_srtp_passed_through, update_recording
from proxy.features.recording.recorder import Recorder, RecorderSession
from proxy.features.recording.relay_counts import RelayCounts
from proxy.features.recording.subscriptions import StreamRequest, Subscriptions
from proxy.features.uac.leg import Legs
from proxy.limits.counters import UNRECORDED_CALLS_ENDED

NEVER: Final = -1
_CHANGE_POLL_MS: Final = 100  # the end of a change that another worker makes is not reported
_RETRY_MS: Final = 1_000
_MAX_RELAY_RETRY_MS: Final = 30_000
_MAX_PENDING_RELAY_COMMANDS: Final = 32  # the responses to a larger burst of queries overflow the socket
_LAST_CONFIRMATION_TIMEOUT_MS: Final = 2_000
_INCOMPLETE: Final = (
    b"-"  # as `subscribed_digest`: audio may flow, but the relay has not confirmed the recorder's answer
)


class RecordingStep:
    """One worker's work on the recording of the call under `key`. All that another worker needs is in the record."""

    def __init__(self, legs: Legs, key: bytes, on_change: Callable[[], None]) -> None:
        self._legs, self._worker, self._key, self._on_change = legs, legs.worker, key, on_change
        self.schedule = CheckSchedule(legs.worker, key, on_change, self._needs_step)
        self._accounts = Accounts(legs, key, self.schedule)
        self.recorder = Recorder(legs, key, self._accounts, on_change)
        self.counts = RelayCounts(legs.worker, self._accounts, self.schedule, self)
        self._conversation_keys = [key]
        self._offer = b""  # for a recorder, from subscriptions that have no answer yet
        self._settled_inputs: list[object] | None = None  # of the last step that left nothing to do
        self._relay_failures = 0
        self._relay_retry = (0, (b"", b""))  # the time, and the session to which it applies
        self._must_replace_subscriptions = False
        self._were_replanned = False
        # The sessions whose relay has ignored the request for an address family, each with that family.
        self._ignored_families: set[tuple[tuple[bytes, bytes], str]] = set()
        self._logged_warnings: set[str] = set()
        self._decrypted_sources: object = None  # the relay session and the tags for which `keep_decrypting` has run

    def load(self) -> RecordedCall | None:
        """Return the call in its current state; None if it is gone, or another node is responsible."""
        call = self._legs.client.load_owned_dialog(self._key)
        state = None if call is None else load_recording(call)
        return None if call is None or state is None else RecordedCall(self._legs.tracker, call, state)

    async def run(self) -> int:
        """Take the step. Return the ms after which to repeat it even if nothing happens, or `NEVER`."""
        if (recorded := self.load()) is None:
            return NEVER
        if not recorded.call.is_live:
            return await self.run() if await self._read_last_counts() else self._finish(recorded.call, recorded.state)
        if not recorded.call.answered_ms:
            await self._keep_decrypting(recorded)  # a sequence number may wrap during early media
            return _RETRY_MS
        if recorded.state.check_interval_ms and recorded.is_paused and await self._read_last_counts():
            return await self.run()  # the call may have changed meanwhile
        self._watch_pings()
        has_failed = self.recorder.give_up_if_failed(recorded.call, recorded.state)
        has_checked = not has_failed and self._check_if_due(recorded)
        self.recorder.refresh_if_due(recorded.state)
        inputs = self._list_inputs(recorded)
        if has_failed or inputs != self._settled_inputs or recorded.is_changing:
            self.schedule.leave()
            self._share_with_bridged_call(recorded)
            is_done = await self._synchronize()
            is_settled = is_done and not has_failed and recorded.state.phase != RecordingPhase.UNRECORDED
            self._settled_inputs = inputs if is_settled else None
        elif has_checked:
            self._plan_next_check(recorded)
        delay_ms = max(self.schedule.next_step_ms - self._worker.wall_ms, 0)
        if self.recorder.stalls_at_ms > self._worker.wall_ms:
            delay_ms = min(delay_ms, self.recorder.stalls_at_ms - self._worker.wall_ms)
        return min(delay_ms, _CHANGE_POLL_MS) if recorded.is_changing else delay_ms

    def _needs_step(self) -> bool:
        """Return True if a follower's ping has failed, or its call has changed without an event, as by replication."""
        if self.recorder.check is None or self.recorder.check.has_fault:
            return True
        records = [*map(self._legs.tracker.store.table.read, self._conversation_keys)]
        if records == self.schedule.seen_records:
            return False
        self.schedule.seen_records = records
        recorded = self.load()
        return recorded is None or not recorded.call.is_live or self._list_inputs(recorded) != self._settled_inputs

    def _list_inputs(self, recorded: RecordedCall) -> list[object]:
        """Return all that `_synchronize` depends on. That does not include the time of the last evidence."""
        states = [*filter(None, map(load_recording, recorded.calls))]
        for state in states:
            state.phase_since_ms = state.confirmed_ms = state.check_interval_ms = 0
        calls = [(x.media_relay_state, x.media_move, x.transfer_state, x.bridge_state) for x in recorded.calls]
        parties = [party.reference for party in recorded.parties]
        return [states, calls, parties, self.recorder.load_session(recorded.state), self._must_replace_subscriptions]

    async def _synchronize(self) -> bool:
        """End the subscriptions that must not stay, and make those that are missing. Return False after a failure."""
        recorded = self.load()
        if recorded is not None and recorded.call.is_live:
            self._enter_wanted_phase(recorded)
        if recorded is not None and self._must_unsubscribe(recorded):
            if not await self._unsubscribe(recorded):
                return False
            recorded = self.load()
        if recorded is None or not recorded.call.is_live:
            return True
        call, state = recorded.call, recorded.state
        if not self._enter_wanted_phase(recorded):
            return False
        if recorded.is_idle:
            self.recorder.hang_up(call, state)
            return await self._keep_decrypting(recorded)
        if recorded.is_paused:
            if (session := self.recorder.load_session(state)) is not None:
                self.recorder.agree_on(call, state, sdp.as_inactive(session.own_sdp), recorded.build_metadata())
            return await self._keep_decrypting(recorded)
        if not recorded.session.relay_name:
            self.warn_once("cannot record a call without anchor_media()", call)
        if recorded.has_replaced_audio_line:
            self.warn_once("a call's audio has moved to another m= line, which is not recorded", call)
        is_exchange_pending = not recorded.session.answerer_tag
        return recorded.is_moving or is_exchange_pending or not recorded.source_tags or await self._subscribe(recorded)

    def warn_once(self, event: str, call: Dialog) -> None:
        """Log a warning, unless this worker has logged it for the call."""
        if event not in self._logged_warnings:
            self._logged_warnings.add(event)
            self._worker.log.warning(event, call_id=call.call_id)

    def _enter_wanted_phase(self, recorded: RecordedCall) -> bool:
        """Book a pause, its end, or the lack of subscriptions. Return False if the write has failed."""
        state = recorded.state
        if recorded.is_idle:
            phase = RecordingPhase.IDLE
        elif recorded.is_paused:
            phase = RecordingPhase.PAUSED
        elif state.phase == RecordingPhase.RECORDING and state.source_tags:
            return True
        else:
            phase = RecordingPhase.UNRECORDED
        is_booked = state.phase == phase == RecordingPhase.UNRECORDED and state.needs_evidence
        return bool(is_booked) or self._accounts.enter(phase)

    # -- the evidence -----------------------------------------------------------------------------

    @property
    def _is_busy(self) -> bool:
        """True while checks should leave the worker and the relays to calls that lack their audio or recording."""
        media = self._worker.features.get(MediaAnchor)
        is_relay_busy = media is not None and len(media.relay_client.pending_commands) > _MAX_PENDING_RELAY_COMMANDS
        return is_relay_busy or self._worker.features[JobRunner].has_backlog

    def _watch_pings(self) -> None:
        """Pass a fault of the recorder to the calls that rely on this one, and take theirs into account."""
        if (check := self.recorder.check) is not None:
            check.follow_sentinel()
            if check.has_fault:
                self.schedule.on_fault()
        self.schedule.ask_second_opinion_if_due()

    def _check_if_due(self, recorded: RecordedCall) -> bool:
        """Ask the relay and the recorder for evidence, count a gap, and end a call whose gap is too long.

        Return False if that has to wait. A ping that another call has asked for is sent anyway.
        """
        state, now_ms, schedule = recorded.state, self._worker.wall_ms, self.schedule
        due_ms = schedule.next_check_ms = schedule.next_check_ms or now_ms
        needs_ping, schedule.needs_ping = schedule.needs_ping, False
        if now_ms < due_ms - CHECK_TOLERANCE_MS or (self._is_busy and now_ms < due_ms + CHECK_INTERVAL_MS):
            if needs_ping:
                self.recorder.ping(state)
            return False
        schedule.next_check_ms = now_ms + CHECK_INTERVAL_MS
        if state.phase == RecordingPhase.UNRECORDED:
            self._accounts.on_gap_continuing()
            self._end_call_if_lost(recorded)
        self.recorder.ping(state)
        if state.subscribed_digest and state.phase in (RecordingPhase.RECORDING, RecordingPhase.UNRECORDED):
            self.counts.read(state)
        return True

    def _plan_next_check(self, recorded: RecordedCall) -> None:
        """Schedule the next check: a healthy recording joins a sentinel group, and any other leaves its group.

        README.md in this directory explains the groups.
        """
        state, check = recorded.state, self.recorder.check
        if state.phase != RecordingPhase.RECORDING or not self.counts.is_sending or not check or not check.is_routine:
            self.schedule.leave()
            return
        self._conversation_keys = [call.key for call in recorded.calls]
        self.schedule.on_routine_check(
            lambda: (self.recorder.identify(state), state.relay_name), check, state.max_gap_ms
        )

    async def _read_last_counts(self) -> bool:
        """Read the relay's counts before the subscriptions end, unless they are recent. Return True after a wait."""
        operation = AsyncOperation()
        self.counts.read_last(partial(operation.finish, None))
        has_to_wait = not operation.is_done
        await operation
        return has_to_wait

    def replace_subscriptions(self) -> None:
        """Request that the next step replaces the subscriptions, because they do not work."""
        self._must_replace_subscriptions = True
        self._on_change()

    def is_at_running_peer(self, recorded: RecordedCall) -> bool:
        """Return True if the subscriptions may work on a peer's relay, so that this node's relay cannot deny them."""
        liveness = self._worker.features[MediaAnchor].relay_client.liveness
        relay_name = recorded.state.relay_name.decode("utf-8", "replace")
        return is_on_peer_loopback(recorded.call, relay_name) and liveness.are_peers_running()

    def _end_call_if_lost(self, recorded: RecordedCall) -> None:
        """End a call that must be recorded, and has not been for too long."""
        state, lost_since_ms = recorded.state, self._accounts.lost_since_ms
        if not state.max_gap_ms or not lost_since_ms or self._worker.wall_ms - lost_since_ms < state.max_gap_ms:
            return
        # The target of a pending transfer may be an emergency service.
        if recorded.is_emergency or recorded.is_paused or any(call.transfer_state for call in recorded.calls):
            return
        if update_recording(recorded.call, _mark_as_ending_call):
            self._worker.counters.add(UNRECORDED_CALLS_ENDED, 1)
            self._worker.log.warning("ending a call that cannot be recorded", call_id=recorded.call.call_id)
            self._legs.client.end_call(recorded.call, EndReason.MI_TERMINATION)

    # -- the relay --------------------------------------------------------------------------------

    def _must_unsubscribe(self, recorded: RecordedCall) -> bool:
        state, session = recorded.state, self.recorder.load_session(recorded.state)
        if not state.source_tags:
            return False
        if recorded.is_paused or recorded.is_idle or self._must_replace_subscriptions:
            return True
        has_same_receiver = (
            session is not None and sdp.list_unsent_streams(session.recorder_sdp) == state.unsent_streams
        )
        if state.subscribed_digest and not has_same_receiver:
            return True
        is_same_session = recorded.relay_session == (state.relay_name, state.relay_call_id)
        return not recorded.is_moving and not (
            is_same_session and state.source_tags.split(b"\n") == recorded.source_tags
        )

    def _subscriptions(self, state: RecordingState) -> Subscriptions:
        return Subscriptions(self._worker.features[MediaAnchor].relay_client, state)

    async def _unsubscribe(self, recorded: RecordedCall) -> bool:
        state, self._offer = recorded.state, b""
        subscriptions = self._subscriptions(state)
        if not recorded.is_moving and recorded.relay_session != (state.relay_name, state.relay_call_id):
            self._accounts.interrupt()  # both parties have left that session, and its relay may be gone
            subscriptions.end_without_waiting()
        else:
            self.counts.stop()  # a pending query may find the subscriptions gone
            if not await subscriptions.end(may_be_elsewhere=recorded.is_paused and self.is_at_running_peer(recorded)):
                return False
        self.counts.stop()
        self._must_replace_subscriptions = self._were_replanned = False

        def forget(stored: RecordingState) -> None:
            stored.source_tags = stored.subscribed_digest = b""

        return update_recording(recorded.call, forget)

    async def _keep_decrypting(self, recorded: RecordedCall) -> bool:
        """Keep the relay decrypting the parties' SRTP while no recorder is subscribed. Return False after a failure."""
        sources = recorded.relay_session, recorded.source_tags
        if sources == self._decrypted_sources or recorded.is_moving or not recorded.source_tags:
            return True
        if not is_srtp_passed_through(recorded.session):
            return True
        if not self._may_ask_relay(recorded):
            return False
        relay_name, relay_call_id = recorded.relay_session
        subscriptions = self._subscriptions(replace(recorded.state, relay_name=relay_name, relay_call_id=relay_call_id))
        streams = [
            StreamRequest(tag, b"", recorded.list_unused_suites(end), "", "IP4", b"")
            for tag, end in zip(recorded.source_tags, recorded.ends, strict=True)
        ]
        if not await subscriptions.keep_decrypting(streams):
            self._note_relay_failure(recorded)
            return False
        self._decrypted_sources = sources
        return True

    def _plan_streams(self, recorded: RecordedCall, session: RecorderSession | None) -> list[StreamRequest]:
        """Return what the subscriptions must be like to reach the current recorder, or else the next one."""
        state = recorded.state
        host = self.recorder.find_host(state, session)
        network = state.network.decode() or select_network(host, recorded.relay_address_by_network)
        family = find_family(host) or "IP4"
        suites = sdp.list_agreed_suites(session.own_sdp if session else b"")
        is_encrypted = state.profile == b"srtp" or (not state.profile and recorded.is_encrypted)
        suites = suites if is_encrypted else [b""] * len(suites)
        return [
            StreamRequest(tag, source_sdp, recorded.list_unused_suites(end), network, family, suite)
            for tag, source_sdp, end, suite in zip(
                recorded.source_tags, recorded.source_sdps, recorded.ends, suites, strict=True
            )
        ]

    async def _subscribe(self, recorded: RecordedCall) -> bool:
        """Offer the relay's streams to a recorder. Once that has answered, have the relay send them."""
        call, state, session = recorded.call, recorded.state, self.recorder.load_session(recorded.state)
        if session is None and not self.recorder.may_invite(state):
            return True
        streams, metadata = self._plan_streams(recorded, session), recorded.build_metadata()
        plan_digest = digest(*(each.identity for each in streams))
        if state.subscribed_digest and not state.plan_digest:
            # Release 1.2 stored no plan. Its subscriptions keep their tags, so that the recording has no gap.
            return update_recording(call, partial(_put_plan_digest, plan_digest)) and await self._synchronize()
        # Subscriptions are remade in place for the next recorder's INVITE, so that failed attempts take no ports.
        # rtpengine 13.5 then keeps their old interface, so they are replaced once a recorder has answered.
        if state.source_tags and session and (state.plan_digest != plan_digest or self._were_replanned):
            self._must_replace_subscriptions = True
            return await self._synchronize()
        is_receiving = session is not None and sdp.is_receiving(session.recorder_sdp)
        if session and not is_receiving and not sdp.is_inactive(session.own_sdp):
            self.warn_once("recorder takes no audio, which counts as a gap", call)
            return True
        offer = session.own_sdp if session and state.subscribed_digest else self._offer
        if not offer or state.plan_digest != plan_digest:
            # The call may change while the relay responds.
            return await self._request_offer(recorded, session, streams, plan_digest) and await self._synchronize()
        if not self.recorder.agree_on(call, state, offer, metadata) or session is None or not is_receiving:
            return True
        complete = digest(call.media_relay_state, session.recorder_sdp)
        return state.subscribed_digest == complete or await self._start_audio(recorded, session, complete)

    async def _start_audio(self, recorded: RecordedCall, session: RecorderSession, complete: bytes) -> bool:
        """Give the relay the recorder's answer, and store the digest `complete` once it has accepted that."""
        call, state, offer, answer = recorded.call, recorded.state, session.own_sdp, session.recorder_sdp
        subscriptions, unsent_streams = self._subscriptions(state), sdp.list_unsent_streams(answer)
        if not self._may_ask_relay(recorded):
            return False
        if not update_recording(call, partial(_mark_as_subscribed, _INCOMPLETE, unsent_streams)):
            return False
        is_accepted: bool | None = False
        if find_family(sdp.find_address(answer)) == find_family(sdp.find_address(offer)):
            is_accepted = await subscriptions.answer(sdp.split_answer(answer, offer, recorded.source_sdps))
        if is_accepted is None:
            self._note_relay_failure(recorded)
            return False
        if not is_accepted:
            self.recorder.give_up(call, state, session.name, "the media relay cannot send to its address")
            self._on_change()
            return False
        self._relay_failures = 0
        is_new = not self.counts.is_started and state.phase != RecordingPhase.RECORDING
        if not update_recording(call, partial(_mark_as_subscribed, complete, unsent_streams)):
            return False
        if is_new and (current := self.load()) is not None and current.call.is_live:
            if unsent_streams:
                event = "recorder takes only one of the two streams"
                self._worker.log.warning(event, recorder=session.name, call_id=call.call_id)
            self._accounts.on_subscribed()
            self.counts.start(subscriptions.tags)
            self.schedule.next_check_ms = self._worker.wall_ms
            if not self._is_busy:
                self.schedule.next_check_ms += CHECK_INTERVAL_MS
                self.counts.read(state)
        return True

    async def _request_offer(
        self, recorded: RecordedCall, session: RecorderSession | None, streams: list[StreamRequest], plan_digest: bytes
    ) -> bool:
        """Make subscriptions, or remake those that have no answer yet. Return False after a failure."""

        def assign(stored: RecordingState) -> bool:
            if stored.relay_name and not stored.source_tags:
                # The time is in the tags, because a counter would start again if an older version dropped it.
                stored.subscription_id = max(self._worker.wall_ms, stored.subscription_id + 1)
            stored.relay_name, stored.relay_call_id = recorded.relay_session
            stored.source_tags = b"\n".join(recorded.source_tags)
            stored.plan_digest = plan_digest
            stored.profile = b"srtp" if streams[0].suite else stored.profile
            return not stored.wants_pause  # it has been confirmed, because there was no subscription

        self._offer = b""
        self._were_replanned |= bool(recorded.state.source_tags) and recorded.state.plan_digest != plan_digest
        if not self._may_ask_relay(recorded) or not update_recording(recorded.call, assign):
            return False
        family, subscriptions = streams[0].family, self._subscriptions(load_recording(recorded.call) or recorded.state)
        ignored_request = recorded.relay_session, family
        publishes_first = ignored_request in self._ignored_families
        offers = await subscriptions.request(streams, publishes_first)
        if not publishes_first and any(find_family(sdp.find_address(each)) != family for each in offers):
            self._ignored_families.add(ignored_request)
            self._must_replace_subscriptions = True
            return True
        first_codec = sdp.find_first_codec(session.own_sdp if session else recorded.source_sdps[1])
        self._offer = sdp.build_offer(offers, first_codec, recorded.secret_keys) if offers else b""
        if not self._offer:
            self._note_relay_failure(recorded)
        return bool(self._offer)

    def _may_ask_relay(self, recorded: RecordedCall) -> bool:
        retry_at_ms, failed_session = self._relay_retry
        return self._worker.wall_ms >= retry_at_ms or recorded.relay_session != failed_session

    def _note_relay_failure(self, recorded: RecordedCall) -> None:
        """Plan the next attempt. Whether running subscriptions have stopped is for their packet counts to show."""
        is_silent = self._worker.features[MediaAnchor].relay_client.liveness.is_silent(recorded.session.relay_name)
        delay_ms = _RETRY_MS if is_silent else min(_RETRY_MS << min(self._relay_failures, 5), _MAX_RELAY_RETRY_MS)
        self._relay_retry = self._worker.wall_ms + delay_ms - CHECK_TOLERANCE_MS, recorded.relay_session
        self._relay_failures += not is_silent

    # -- the record -------------------------------------------------------------------------------

    def _share_with_bridged_call(self, recorded: RecordedCall) -> None:
        """Give the bridged call what it needs to continue the recording, in case the next transfer ends this call."""
        own = recorded.state
        inherited = RecordingState(own.gateway_set, own.profile, own.headers, session_id=own.session_id)
        inherited.network, inherited.max_gap_ms, inherited.needs_evidence = own.network, own.max_gap_ms, 1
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

    def _finish(self, call: Dialog, state: RecordingState) -> int:
        """End the recording of a call that has ended. Return the ms until the next step, or `NEVER`."""
        self.schedule.leave()
        if state.source_tags and state.phase != RecordingPhase.IDLE:
            self._subscriptions(state).end_without_waiting()
        self._accounts.enter(RecordingPhase.IDLE, call.ended_ms)
        self.recorder.hang_up(call, state)
        call.reload()
        if not (load_recording(call) or state).unconfirmed_ms and not self._accounts.has_presumed_time:
            return NEVER
        if self._worker.wall_ms < call.ended_ms + _LAST_CONFIRMATION_TIMEOUT_MS:
            return _RETRY_MS  # the recorder's response to the BYE confirms the last second
        self._accounts.on_recorder_lost()
        return NEVER


def is_subscribed(state: RecordingState) -> bool:
    """Return True if the relay has confirmed both subscriptions of a recording."""
    return state.subscribed_digest not in (b"", _INCOMPLETE)


def _mark_as_subscribed(subscribed_digest: bytes, unsent_streams: bytes, state: RecordingState) -> None:
    state.subscribed_digest = subscribed_digest
    state.unsent_streams = unsent_streams


def _put_plan_digest(plan_digest: bytes, state: RecordingState) -> None:
    state.plan_digest = plan_digest


def _mark_as_ending_call(state: RecordingState) -> bool:
    was_marked, state.has_ended_call = state.has_ended_call, 1
    return not was_marked
