"""One node's lease for one sharing tag: the conditions of the transition table, and what follows from a state.

Only a response forbids service; silence only delays it. While no node holds the lease, keepalived or Pacemaker chooses
among the candidates, and the node that gets the virtual IP asks for the peers' votes.
"""

from __future__ import annotations

from typing import Final

from proxy.cluster.lease.comparison import make_link_report
from proxy.cluster.lease.messages import Claim, LeaseRole
from proxy.cluster.lease.observations import Observations
from proxy.cluster.lease.probes import ProbeHistory
from proxy.cluster.lease.table import ACTIVE_STATES, Condition, Reason, State, Transition, find_transition
from proxy.cluster.lease.timing import (
    CANDIDATE_SILENCE_MS,
    LEASE_MS,
    LISTENING_MS,
    NEVER,
    OVERDUE_MS,
    RENEWAL_INTERVAL_MS,
    STANDBY_LISTENING_MS,
    TAKEOVER_SILENCE_MS,
)
from proxy.cluster.lease.voters import WITNESS_KEY_TTL_MS, WitnessRequest

# keepalived repeats its gratuitous ARP after a second. If that one gets through, an advertisement must follow it, so
# that the holder takes the traffic back. The resignation at the end of a trial does not have that effect.
_TRIAL_MS: Final = 1_300
_FIRST_TRIAL_DELAY_MS: Final = 4_000
_TRIAL_DELAY_MS: Final = 8_000
_PREFERENCE_MS: Final = 5_000  # how long a free lease is left to a peer, whose keepalived may be stopped
_ADDRESS_REMOVAL_MS: Final = 1_000  # a replaced holder that has the virtual IP for longer is the one that keeps it
_HANDOVER_NOTICE_MS: Final = 300  # for the peer's keepalived to start listening
_HANDOVER_TIMEOUT_MS: Final = 10_000
_HANDOVER_RETRY_DELAY_MS: Final = 60_000
_LOSSY_HANDOVER_INTERVAL_MS: Final = 600_000  # the loss may follow the traffic
_FORCE_MS: Final = 10_000
_FORCED_HELD_MS: Final = 1 << 48


class Lease:
    """The state of one lease. Call `update` after each event, and at least every `RENEWAL_INTERVAL_MS`.

    Args:
        epoch: The tag's epoch if it is active on this node, because only the clusterer has restarted; otherwise 0.
    """

    def __init__(self, observations: Observations, now: int, epoch: int = 0) -> None:
        self.seen = observations
        self.state = State.CONFIRMING if epoch else State.STANDBY
        self.reason: Reason | None = None if epoch else Reason.LISTENING
        self.epoch = epoch  # of this node's last activation; set by the caller
        self.serving_since = now  # since when the phones' traffic has reached this holder; set by the caller
        self._trial_delay_ms = _FIRST_TRIAL_DELAY_MS
        self._state_since = now
        self._updated_at = now
        self.running_since = now  # the start, or the end of the last pause
        self._without_address_at = now
        self._free_since = now  # since when no node has claimed the lease, and a successor has been in contact
        self._vote = 0
        self._is_last_holder = bool(epoch)
        self._released_at = NEVER
        self._cut_off_at = NEVER
        self._yields_until = NEVER  # after it has given the lease up for a peer
        self._wants_handover = False
        self._successor = 0  # the node that the operator has chosen
        self._handover_at = NEVER
        self._lossy_handover_at = NEVER
        self._forced_at = NEVER

    # -- What follows from the state ---------------------------------------------------------------

    @property
    def is_active(self) -> bool:
        """True if the sharing tag is active on this node."""
        return self.state in ACTIVE_STATES

    @property
    def is_held(self) -> bool:
        """True if this node may act for the tag."""
        return self.state in (State.HOLDER, State.HANDING_OVER)

    @property
    def may_have_address(self) -> bool:
        """True if keepalived or Pacemaker may give this node the virtual IP."""
        if self.state is State.HANDING_OVER:
            # On a lossy link the offer can take seconds to arrive, and the peer would not take the address meanwhile.
            is_offer_confirmed = any(peer.confirmed_at >= self._state_since for peer in self.seen.peers)
            return not is_offer_confirmed or self._updated_at < self._state_since + _HANDOVER_NOTICE_MS
        return self.state is not State.STANDBY

    def find_holder(self, now: int) -> int:
        """Return the ID of the node that is known to hold the lease, or 0."""
        holders = (x.node for x in self.seen.list_contacts(now) if self.seen.get_claim(x).role >= LeaseRole.HOLDING)
        return self.seen.node if self.is_held else next(holders, 0)

    def make_claim(self, now: int, epoch: int) -> Claim:
        """Return the claim to send to the peers. `epoch` is the tag's latest epoch."""
        link = make_link_report(self.seen.connectivity, self.seen.address_probes, now)
        return Claim(self._role, self._vote, self._held_ms(now) if self.is_held else 0, epoch, link, self._successor)

    def choose_witness_request(self) -> WitnessRequest:
        """Return what to ask the witness now."""
        if self._role >= LeaseRole.REQUESTING:
            return WitnessRequest.HOLD
        return WitnessRequest.RELEASE if self.seen.witness.response.owner == self.seen.node else WitnessRequest.READ

    @property
    def _role(self) -> LeaseRole:
        if self.is_held:
            return LeaseRole.HOLDING if self.state is State.HOLDER else LeaseRole.HANDING_OVER
        if self.state in (State.CANDIDATE, State.CONFIRMING) and self.seen.has_address:
            return LeaseRole.REQUESTING
        has_had_outage = self._is_last_holder and self._cut_off_at >= self._released_at
        # This node leaves the lease to a better peer, which would in turn leave it to a node that is resuming.
        is_resuming = has_had_outage and not self.seen.has_better_peer(self._updated_at)
        return LeaseRole.RESUMING if is_resuming else LeaseRole.STANDBY

    # -- Events ------------------------------------------------------------------------------------

    def hand_over(self, successor: int = 0) -> None:
        """Let a peer prepare, and then give up the virtual IP. The lease ends when the address has left.

        With `successor`, only that node prepares, and so it wins keepalived's election.
        """
        if self.state is State.HOLDER:
            self._wants_handover = True
            self._successor = successor

    def force(self, now: int) -> None:
        """Take the lease without any vote, if this node has the virtual IP or gets it within ten seconds."""
        self._forced_at = now
        self.seen.connectivity.assume_connected()

    def update(self, now: int) -> list[Transition]:
        """Apply the transitions that are due, and return them."""
        seen = self.seen
        may_be_replaced = self._note_pause(now)
        self._note_peers(now)
        if not seen.has_address:
            self._without_address_at = now
        if seen.is_cut_off(now):
            self._cut_off_at = now
        applied: list[Transition] = []
        while True:
            self._vote = self._choose_vote(now)
            self.reason = None if self.is_active else self._find_reason(now)
            transition = find_transition(self.state, self._find_conditions(now, may_be_replaced))
            if transition is None or transition in applied:
                break
            applied.append(transition)
            self._apply(transition, now)
        seen.check_connection_in_doubt(now, self.is_active)
        seen.accept_shared_silence(now, self.is_active)
        return applied

    def _note_pause(self, now: int) -> bool:
        """Return True if this process has just been paused while a peer was there to take over."""
        last_update_at, self._updated_at = self._updated_at, now
        if now - last_update_at < LEASE_MS:
            return False
        self.running_since = now
        return bool(self.seen.list_contacts(last_update_at - STANDBY_LISTENING_MS))

    def _note_peers(self, now: int) -> None:
        seen = self.seen
        if seen.find_last_claim_time() > max(self._released_at, now - LEASE_MS) or not seen.list_successors(now):
            self._free_since = now
        if self._is_last_holder and not self.is_active and (self.find_holder(now) or seen.is_address_responding(now)):
            self._is_last_holder = False
            self._handover_at = NEVER
        if not self._is_last_holder and not seen.has_address:
            self._yields_until = NEVER

    def _apply(self, transition: Transition, now: int) -> None:
        if self.is_active and transition.target is State.STANDBY:
            self._released_at = now
            self._free_since = now
            if self.state is State.HANDING_OVER:
                self._yields_until = now + _PREFERENCE_MS
            elif transition.condition is Condition.REPLACED:  # its keepalived may have displaced the new holder
                self._yields_until = now + _ADDRESS_REMOVAL_MS
            else:
                self._yields_until = NEVER
            self._is_last_holder = transition.condition is not Condition.REPLACED
            self.seen.address_probes = ProbeHistory()
        elif not self.is_active and transition.target is State.HOLDER:
            self._is_last_holder = True
            self.serving_since = now
        elif transition.target is State.HANDING_OVER:
            self._handover_at = now
            if self.seen.has_peer_with_less_loss(now):
                self._lossy_handover_at = now
        if transition.target is not State.HANDING_OVER:
            self._successor = 0
        self._wants_handover = False
        self._trial_delay_ms = _TRIAL_DELAY_MS if self.state is State.TRYING else _FIRST_TRIAL_DELAY_MS
        self.state = transition.target
        self._state_since = now

    # -- The conditions ----------------------------------------------------------------------------

    def _find_conditions(self, now: int, may_be_replaced: bool) -> set[Condition]:
        seen = self.seen
        is_cut_off = seen.is_cut_off(now)
        if self.is_active:
            is_true = {
                Condition.NO_ADDRESS: not seen.has_address,
                Condition.REPLACED: self._is_replaced(now),
                Condition.PAUSED: may_be_replaced,
                Condition.HANDOVER_DUE: self._is_handover_due(now),
                Condition.HANDOVER_FAILED: self._has_handover_failed(now),
            }
        else:
            is_true = {
                Condition.MUST_WAIT: self.reason is not None,
                Condition.FREE: self.reason is None and not is_cut_off,
                Condition.TRIAL_DUE: self.reason is None and is_cut_off and now >= self._find_trial_time(),
                Condition.TRIAL_PASSED: self.reason is None and self._has_passed_trial(now),
                Condition.TRIAL_OVER: self._is_trial_over(now),
            }
        is_true[Condition.CUT_OFF] = is_cut_off and not self._may_outlast_outage(now)
        is_true[Condition.ELECTED] = not self.is_held and self._is_elected(now)
        return {condition for condition in is_true if is_true[condition]}

    def _may_outlast_outage(self, now: int) -> bool:
        """Return True for a holder that had lost its peers before its connection, so that none is about to take over.

        It still gives up after a while without any packet. If it can only send, its VRRP advertisements would keep the
        address from a peer that boots.
        """
        connectivity = self.seen.connectivity
        alone_since = max((peer.received_at for peer in self.seen.peers), default=NEVER)
        if self.state is not State.HOLDER or not connectivity.is_confirmed_since(alone_since + STANDBY_LISTENING_MS):
            return False
        if now >= connectivity.unconnected_at + STANDBY_LISTENING_MS:
            return False  # the router responds to ARP, so it has not paused
        since = now - _TRIAL_DELAY_MS
        return connectivity.is_confirmed_since(since) or connectivity.traffic_at >= since

    def _is_forced(self, now: int) -> bool:
        return now < self._forced_at + _FORCE_MS

    def _find_reason(self, now: int) -> Reason | None:
        """Return why this node must not take the virtual IP, or None."""
        seen = self.seen
        if self._is_forced(now):
            return None
        if seen.is_in_maintenance and not self._is_last_holder:
            return Reason.MAINTENANCE
        holders = [peer for peer in seen.peers if seen.get_claim(peer).is_held_against(seen.node)]
        is_peer_elected = any(
            x.node == self._vote and seen.get_claim(x).role == LeaseRole.REQUESTING for x in seen.peers
        )
        if is_peer_elected or any(now - peer.received_at < CANDIDATE_SILENCE_MS for peer in holders):
            return Reason.HELD_BY_PEER
        if self._is_peer_preferred(now):
            return Reason.LEFT_TO_PEER
        if not holders and len(seen.list_contacts(now)) == len(seen.peers):
            return None
        if seen.is_address_responding(now):
            return Reason.ADDRESS_RESPONDS
        if seen.is_peer_renewing_key(now):
            return Reason.WITNESS_NAMES_PEER
        # A candidate listens while it waits to be elected. If it stepped back, keepalived would start again.
        has_stood = self.state is State.CANDIDATE and self._state_since >= self.running_since
        is_listening_useful = not (has_stood or self.state is State.TRYING or seen.is_cut_off(now))
        return Reason.LISTENING if is_listening_useful and not self._has_listened(now, CANDIDATE_SILENCE_MS) else None

    def _is_peer_preferred(self, now: int) -> bool:
        """Return True if a free lease is left to a peer for now."""
        if now < self._yields_until and self._has_successor(now):
            return True
        roles = [self.seen.get_claim(peer).role for peer in self.seen.list_successors(now)]
        # A candidate does not step back for the last holder, because keepalived would start its election again.
        is_peer_resuming = (
            LeaseRole.RESUMING in roles and self._role == LeaseRole.STANDBY and self.state is not State.CANDIDATE
        )
        return now < self._free_since + _PREFERENCE_MS and (is_peer_resuming or self.seen.has_better_peer(now))

    def _has_successor(self, now: int) -> bool:
        """Return True if a peer could take over. During a handover for packet loss, its silence means nothing."""
        return bool(self.seen.list_successors(now)) or self._handover_at == self._lossy_handover_at != NEVER

    def _has_listened(self, now: int, silence_ms: int) -> bool:
        """Return True if no other holder has shown itself for so long, although this node would have noticed one."""
        seen = self.seen
        last_sign_at = seen.find_last_sign_of_holder()
        ready_at = max(last_sign_at + silence_ms, self.running_since + LISTENING_MS)
        if self._cut_off_at >= last_sign_at + LEASE_MS:
            ready_at = max(
                ready_at, self._cut_off_at + (LISTENING_MS if self._is_last_holder else STANDBY_LISTENING_MS)
            )
        is_connected = seen.connectivity.is_confirmed_since(max(last_sign_at + OVERDUE_MS, self.running_since))
        return now >= ready_at and is_connected and (seen.is_address_silent or self.is_active)

    def _choose_vote(self, now: int) -> int:
        """Return the peer that asks for the lease, or 0. If this node asks too, the lower node ID wins."""
        seen = self.seen
        nodes = [x.node for x in seen.list_contacts(now) if seen.get_claim(x).role >= LeaseRole.REQUESTING]
        if self.is_held or self._is_forced(now):
            return 0
        if self._vote in nodes:
            return self._vote
        is_rival = self._role == LeaseRole.REQUESTING
        return min((node for node in nodes if not is_rival or node < seen.node), default=0)

    def _is_elected(self, now: int) -> bool:
        seen = self.seen
        if not seen.has_address or self._is_forced(now):
            return seen.has_address
        requested_at = max(self._state_since, self.running_since, self._without_address_at + 1)
        contacts = seen.list_contacts(now)
        missing = [peer for peer in seen.peers if not peer.has_voted_for(seen.node, seen.tag, requested_at)]
        if any(peer in missing or seen.get_claim(peer).role == LeaseRole.HANDING_OVER for peer in contacts):
            return False
        is_key_free = seen.witness.find_owner(now) in (0, seen.node)
        return not missing or (is_key_free and self._has_listened(now, TAKEOVER_SILENCE_MS))

    def _find_trial_time(self) -> int:
        doubt_since = max(self.seen.find_last_sign_of_holder(), self.running_since)
        return max(self._state_since + self._trial_delay_ms, doubt_since + _FIRST_TRIAL_DELAY_MS)

    def _has_passed_trial(self, now: int) -> bool:
        """Return True if the connection has lasted so long that a real holder would have taken the address back.

        If the probes get responses again, an outage of both nodes may have ended, so the last holder gets a head start.
        """
        connectivity = self.seen.connectivity
        wait_ms = LISTENING_MS if connectivity.reach and not self._is_last_holder else CANDIDATE_SILENCE_MS
        return self.seen.has_address and now >= connectivity.lost_at + wait_ms

    def _is_trial_over(self, now: int) -> bool:
        """Return True after a trial without a response, and if the node is back in touch without the address.

        A node that finds the holder lets that one's keepalived take the address, so that it also announces it.
        """
        seen = self.seen
        is_time_up = now >= max(self._state_since, self._without_address_at) + _TRIAL_MS
        if self.reason is not None:
            return is_time_up or not seen.has_address
        if not seen.is_alone(now):
            return True
        return is_time_up if seen.connectivity.is_lost else not seen.has_address

    def _held_ms(self, now: int) -> int:
        """Return for how long this node has served the phones. Of two holders, the one with the longer time stays."""
        return _FORCED_HELD_MS if self._is_forced(now) else max(now - self.serving_since, 0)

    def _is_replaced(self, now: int) -> bool:
        seen = self.seen
        if self.state is State.CONFIRMING:
            is_outdated = self._vote != 0 or any(seen.get_claim(peer).epoch > self.epoch for peer in seen.peers)
            return not self._is_forced(now) and (is_outdated or seen.is_peer_renewing_key(now))
        for peer in seen.peers:
            claim = seen.get_claim(peer)
            if claim.role >= LeaseRole.HOLDING and peer.received_at > max(self._state_since, now - LEASE_MS):
                # Each node overestimates its own lead by the delay of the other's message.
                lead_ms = self._held_ms(peer.received_at) - claim.held_ms
                if peer.node < seen.node if abs(lead_ms) < RENEWAL_INTERVAL_MS else lead_ms < 0:
                    return True
        is_old_key_expired = (
            seen.witness.response.sent_at > self._state_since + WITNESS_KEY_TTL_MS + RENEWAL_INTERVAL_MS
        )
        return seen.is_alone(now) and is_old_key_expired and seen.is_peer_renewing_key(now) and not self._is_forced(now)

    def _is_handover_due(self, now: int) -> bool:
        seen = self.seen
        if not seen.list_successors(now):
            return False
        may_retry = now >= self._handover_at + _HANDOVER_RETRY_DELAY_MS
        if self._wants_handover or (seen.is_in_maintenance and may_retry):
            return True
        if seen.has_better_peer(now) and not self._is_forced(now):
            return may_retry or seen.connectivity.is_lost
        return now >= self._lossy_handover_at + _LOSSY_HANDOVER_INTERVAL_MS and seen.has_peer_with_less_loss(now)

    def _has_handover_failed(self, now: int) -> bool:
        """Return True if the successor is gone, or if nothing moves the address."""
        return not self._has_successor(now) or now >= self._state_since + _HANDOVER_TIMEOUT_MS
