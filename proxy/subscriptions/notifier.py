"""Scheduling of BLF and presence NOTIFYs from the dialog table (RFC 6665, 4235, 3856).

Every notification is built from the current calls. The last state sent to each watcher is cached
only to avoid duplicates. If the cache is lost or a NOTIFY may not have arrived, the state is sent
again.

A NOTIFY's CSeq is the time since the subscription began, in tenths of a second. It therefore always
increases, no matter which process or node sends the NOTIFY. The same number is used as the version
of the XML document.
"""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple
from zlib import crc32

from proxy.limits import bounds
from proxy.registrar.binding import Binding
from proxy.registrar.expire import BindingExpiryCutoffs
from proxy.registrar.lookup import Target
from proxy.subscriptions.notification import Notification
from proxy.subscriptions.notify_bodies import (
    build_dialog_info_element,
    dialog_info_document,
    presence_document,
    presence_state,
)
from proxy.subscriptions.site_calls import SiteCallStates
from proxy.subscriptions.subscriptions import (
    DIALOG_PACKAGE,
    PRESENCE_PACKAGE,
    WATCHED_URI_FIELD,
    WATCHER_AOR_FIELD,
    Subscriptions,
    subscription_event_package,
)
from proxy.subscriptions.user_calls import UserCallIndex, UserRoleInCall

MIN_NOTIFY_INTERVAL_S: Final = 1.0  # minimum interval between NOTIFYs to one watcher
_WATCHED_USER_RECHECK_INTERVAL_S: Final = 60.0  # every watched user is checked at least this often
MAX_USERS_CHECKED_PER_TICK: Final = 2_000
# a NOTIFY may wait 32 s for its predecessor, then be retransmitted for 32 s
_LONGEST_NOTIFY_DELIVERY_TIME_S: Final = 64.0
_NOTIFY_RETRY_DELAY_S: Final = 0.1  # retry delay when a worker's inbox is full
_LOST_CONNECTION_CHECK_INTERVAL_S: Final = 2.0  # interval between checks for lost connections
_SITE_CHECK_INTERVAL_S: Final = 0.5
_SITE_CHECKS_PER_S: Final = 20_000  # watched users
MAX_CALL_LIVENESS_CHECKS_PER_TICK: Final = 200


class StateLastSentToWatcher(NamedTuple):
    """The BLF or presence state that was last sent to a watcher in a NOTIFY, and when it was sent."""

    sent_at: float
    subscribe_cseq: int  # CSeq of the SUBSCRIBE that it refers to
    is_terminated: bool
    state: str | None  # the state sent; None if delivery is in doubt

    def is_up_to_date(self, current: StateLastSentToWatcher) -> bool:
        """Return True if the watcher already has the state `current` and needs no NOTIFY.

        This object is the state that was last sent to the watcher. Once the subscription is
        terminated, a change of the call or presence state no longer counts.
        """
        return self[1:3] == current[1:3] and (self.is_terminated or self.state == current.state)


class WatchedUser:
    """The cached BLF and presence data of one watched user: phones, watchers and the state last
    sent to each watcher.
    """

    def __init__(self) -> None:
        self.notified_states: dict[bytes, StateLastSentToWatcher] = {}  # by subscription ID
        # the user's phones, as identified in calls
        self.registered_contact_ids: frozenset[bytes] = frozenset()
        # the watchers' accounts; None if stored by an older version
        self.watchers: list[bytes | None] = []
        self.remote_roles: list[UserRoleInCall] = []  # in the calls of other sites


class Notifier:
    """The scheduler of BLF and presence NOTIFYs. It decides which watchers (subscribers) this node
    must notify, and when. The workers do the sending.

    Args:
        is_responsible: Returns True if this node is responsible for a watcher (rule R13 in
            ARCHITECTURE.md).
        send: Passes a NOTIFY to a worker.
        probe_call: Asks a worker to check whether a call is still up.
        expiry_cutoffs: Returns the expiry cutoffs for subscription records.
        shows_callers: Whether BLF notifications include the remote party.
        is_connected: Returns False if a contact depends on a connection that has closed.
        other_sites: The calls at other sites, if there are any sites.
    """

    def __init__(
        self,
        subscriptions: Subscriptions,
        calls_by_user: UserCallIndex,
        is_responsible: Callable[[Binding], bool],
        send: Callable[[Notification], bool],
        probe_call: Callable[[bytes], bool],
        expiry_cutoffs: Callable[[int], BindingExpiryCutoffs],
        shows_callers: bool = False,
        is_connected: Callable[[Target], bool] = lambda phone: True,
        other_sites: SiteCallStates | None = None,
    ) -> None:
        self.calls_by_user = calls_by_user
        self._subscriptions = subscriptions
        self._is_node_responsible_for_watcher = is_responsible
        self._send_notification = send
        self._probe_call_liveness = probe_call
        self._get_subscription_expiry_cutoffs = expiry_cutoffs
        self._shows_caller_identity = shows_callers
        self._is_phone_connected = is_connected
        self._other_sites = other_sites
        self._next_site_check_at = 0.0
        # For users with presence watchers and a phone on a connection: the contacts, and whether
        # any was connected at the last check. A lost connection changes no table.
        self._connected_phones_by_aor: dict[bytes, tuple[list[Target], bool]] = {}
        self._next_connection_check_at = 0.0
        self._watched_users: dict[bytes, WatchedUser] = {}
        self._aor_by_registered_contact_id: dict[bytes, bytes] = {}
        # number of subscriptions per watcher
        self._subscription_count_by_watcher: Counter[bytes | None] = Counter()
        self._heap_of_scheduled_user_checks: list[tuple[float, bytes]] = []
        self._next_check_time_by_aor: dict[bytes, float] = {}
        self._possibly_ended_call_keys: list[bytes] = []  # calls that may have ended

    def schedule_update_for_watched_user(self, aor: bytes, now: float, wall_s: int) -> None:
        """Schedule a BLF update for a watched user that a full scan of the subscriptions has found.

        The update is due at once if the user has a recent subscription or is already known to this
        notifier. Otherwise the watchers have been notified before, so the update is not urgent.
        Such updates are spread over `_WATCHED_USER_RECHECK_INTERVAL_S` to avoid a burst of NOTIFYs.
        """
        is_new = any(
            subscription.modified_at >= wall_s - _LONGEST_NOTIFY_DELIVERY_TIME_S
            for subscription in self._subscriptions.list_subscriptions(aor)
        )
        jitter_s = 0 if is_new or aor in self._watched_users else crc32(aor) % 1_000 / 1_000
        self.on_subscription_change(aor, now + jitter_s * _WATCHED_USER_RECHECK_INTERVAL_S)

    def on_subscription_change(self, aor: bytes, now: float) -> None:
        """Schedule NOTIFYs as needed for a user whose watchers have subscribed or unsubscribed."""
        self._watched_users.setdefault(aor, WatchedUser())
        self._schedule_check(aor, now)

    def on_registration_change(self, aor: bytes, now: float, wall_s: int) -> None:
        """Schedule a BLF and presence update if a REGISTER has changed a watched user's phones."""
        user = self._watched_users.get(aor)
        if user is None:
            return
        phones = self.calls_by_user.registered_phones(aor, wall_s)
        if user.registered_contact_ids != phones.keys():
            self._schedule_check(aor, now)
        elif aor in self._connected_phones_by_aor:  # the same phone may have a new connection
            self._connected_phones_by_aor[aor] = ([*phones.values()], self._connected_phones_by_aor[aor][1])

    def on_call_change(self, parties: Iterable[bytes], now: float) -> None:
        """Schedule a BLF update for each watched user among the `parties` of calls that have changed."""
        for party in parties:
            aor = self._aor_by_registered_contact_id.get(party, party)
            if aor in self._watched_users:
                self._schedule_check(aor, now)

    def watchers_at_subscription_limit(self) -> list[bytes]:
        """Return the watchers that already subscribe to the maximum number of users (`MAX_WATCHED_USERS`)."""
        return [
            watcher
            for watcher, count in self._subscription_count_by_watcher.items()
            if watcher and count >= bounds.MAX_WATCHED_USERS
        ]

    def resend_possibly_lost_notifies(self, now: float, to_all_watchers: bool) -> None:
        """Resend recent NOTIFYs, because they may have been lost.

        If `to_all_watchers` is True, all other watchers also get their state again at their next
        regular check.
        """
        for aor, user in self._watched_users.items():
            is_recent = any(
                notified.sent_at >= now - _LONGEST_NOTIFY_DELIVERY_TIME_S for notified in user.notified_states.values()
            )
            if is_recent:
                self._schedule_check(aor, now)
            if is_recent or to_all_watchers:
                for name, notified in user.notified_states.items():
                    user.notified_states[name] = notified._replace(state=None)

    def schedule_liveness_check_of_calls(self) -> None:
        """Schedule a check of whether each call of a BLF-watched user is still in progress.

        The end of a call may have been missed, which would leave its BLF state busy.
        """
        call_keys = (
            key
            for key, parties in self.calls_by_user.live_calls()
            if any(self._aor_by_registered_contact_id.get(party, party) in self._watched_users for party in parties)
        )
        self._possibly_ended_call_keys = list(call_keys)

    def tick(self, now: float, wall_ms: int) -> None:
        """Send the BLF and presence NOTIFYs that are due, and run two periodic checks.

        First, workers are asked to probe the calls whose end may have been missed (see
        `schedule_liveness_check_of_calls`). Second, a user's presence is updated if the user's
        phones have lost or regained their connection.
        """
        for _ in range(min(MAX_CALL_LIVENESS_CHECKS_PER_TICK, len(self._possibly_ended_call_keys))):
            if not self._probe_call_liveness(self._possibly_ended_call_keys[-1]):
                break
            self._possibly_ended_call_keys.pop()
        if now >= self._next_connection_check_at:
            self._next_connection_check_at = now + _LOST_CONNECTION_CHECK_INTERVAL_S
            for aor, (phones, was_connected) in self._connected_phones_by_aor.items():
                if any(map(self._is_phone_connected, phones)) != was_connected:
                    self._schedule_check(aor, now)
        if self._other_sites is not None and now >= self._next_site_check_at:  # their counts change no table
            self._next_site_check_at = now + max(_SITE_CHECK_INTERVAL_S, len(self._watched_users) / _SITE_CHECKS_PER_S)
            for aor, user in self._watched_users.items():
                if self._other_sites.list_remote_roles(aor, wall_ms // 1_000) != user.remote_roles:
                    self._schedule_check(aor, now)
        for _ in range(MAX_USERS_CHECKED_PER_TICK):
            if not self._heap_of_scheduled_user_checks or self._heap_of_scheduled_user_checks[0][0] > now:
                return
            due_at, aor = heapq.heappop(self._heap_of_scheduled_user_checks)
            if self._next_check_time_by_aor.get(aor) == due_at:
                del self._next_check_time_by_aor[aor]
                self._notify_watchers(aor, now, wall_ms)

    def _schedule_check(self, aor: bytes, due_at: float) -> None:
        if due_at < self._next_check_time_by_aor.get(aor, float("inf")):
            self._next_check_time_by_aor[aor] = due_at
            heapq.heappush(self._heap_of_scheduled_user_checks, (due_at, aor))

    def _notify_watchers(self, aor: bytes, now: float, wall_ms: int) -> None:
        """Send a NOTIFY to each of a user's watchers whose state is out of date."""
        wall_s = wall_ms // 1_000
        watchers = self._subscriptions.list_subscriptions(aor)
        phones_by_id = self.calls_by_user.registered_phones(aor, wall_s) if watchers else {}
        old_states = self._update_indexes(aor, watchers, frozenset(phones_by_id), wall_s)
        self._connected_phones_by_aor.pop(aor, None)
        if not watchers:
            return
        self._schedule_check(aor, now + _WATCHED_USER_RECHECK_INTERVAL_S)
        packages = [subscription_event_package(watcher) for watcher in watchers]
        state_by_package = self._state_by_event_package(aor, phones_by_id, PRESENCE_PACKAGE in packages)
        new_states = self._watched_users[aor].notified_states
        is_up_to_date = True
        for watcher, package in zip(watchers, packages, strict=True):
            notified, state_xml = old_states.get(watcher.instance), state_by_package[package]
            notified_state = StateLastSentToWatcher(now, watcher.cseq, not watcher.is_live(wall_s), state_xml)
            if not watcher.is_unresponsive and (notified is None or not notified.is_up_to_date(notified_state)):
                if notified is not None and now < notified.sent_at + MIN_NOTIFY_INTERVAL_S:
                    retry_at = notified.sent_at + MIN_NOTIFY_INTERVAL_S
                elif self._send_notify(aor, watcher, state_xml, wall_ms):
                    notified, retry_at = notified_state, 0.0
                else:
                    retry_at = now + _NOTIFY_RETRY_DELAY_S
                if retry_at:
                    is_up_to_date = False
                    self._schedule_check(aor, retry_at)
            if notified is not None:
                new_states[watcher.instance] = notified
            if not notified_state.is_terminated:
                self._schedule_check(aor, now + watcher.expires_at - wall_s)
        if is_up_to_date:
            self._subscriptions.remove_expired(aor, self._get_subscription_expiry_cutoffs(wall_s))

    def _update_indexes(
        self, aor: bytes, watchers: list[Binding], phones: frozenset[bytes], wall_s: int
    ) -> dict[bytes, StateLastSentToWatcher]:
        """Update the cached watchers and phones of a watched user. Return the states that were last
        sent to the watchers in a NOTIFY.
        """
        old, new = self._watched_users.pop(aor, None) or WatchedUser(), WatchedUser()
        new.registered_contact_ids = phones
        if self._other_sites is not None:
            new.remote_roles = self._other_sites.list_remote_roles(aor, wall_s)
        new.watchers = [
            binding.optional_fields.get(WATCHER_AOR_FIELD) for binding in watchers if binding.is_live(wall_s)
        ]
        if phones != old.registered_contact_ids:
            for phone in old.registered_contact_ids - phones:
                # unless the phone now belongs to another user
                if self._aor_by_registered_contact_id.get(phone) == aor:
                    del self._aor_by_registered_contact_id[phone]
            self._aor_by_registered_contact_id.update(dict.fromkeys(phones, aor))
        if new.watchers != old.watchers:
            self._subscription_count_by_watcher.update(new.watchers)
            self._subscription_count_by_watcher.subtract(old.watchers)
            for watcher in old.watchers:
                if not self._subscription_count_by_watcher[watcher]:
                    del self._subscription_count_by_watcher[watcher]
        if watchers:
            self._watched_users[aor] = new
        return old.notified_states

    def _state_by_event_package(
        self, aor: bytes, phones_by_id: dict[bytes, Target], with_presence: bool
    ) -> dict[bytes, str]:
        """Return a user's current BLF and presence states as XML fragments, keyed by event package
        (`dialog` and `presence`).

        `phones_by_id` holds the user's registered contacts. The presence state is empty unless
        `with_presence` is True.
        """
        calls = self.calls_by_user.find_calls_of_user(aor, phones_by_id) + self._watched_users[aor].remote_roles
        first_call = min(calls, key=lambda role: not role.is_ringing) if calls else None
        shows_caller = self._shows_caller_identity and first_call is not None and bool(first_call.dialog_record.key)
        phones = [phone for phone in phones_by_id.values() if with_presence and self._is_phone_connected(phone)]
        if with_presence and any(b";flow=" in phone.received for phone in phones_by_id.values()):
            self._connected_phones_by_aor[aor] = [*phones_by_id.values()], bool(phones)
        return {
            DIALOG_PACKAGE: build_dialog_info_element(first_call, b"sip:" + aor, shows_caller),
            PRESENCE_PACKAGE: presence_state(phones, calls) if with_presence else "",
        }

    def _send_notify(self, aor: bytes, watcher: Binding, state_xml: str, wall_ms: int) -> bool:
        """Ask a worker to send a NOTIFY to a watcher, if this node is responsible for the watcher.

        Return False if the NOTIFY could not be passed on and must be retried.
        """
        if not self._is_node_responsible_for_watcher(watcher):
            return True
        cseq = max(wall_ms // 100 - 10 * watcher.allowed_methods_mask, 0) + 1
        watched_uri = watcher.optional_fields.get(WATCHED_URI_FIELD, b"")
        if subscription_event_package(watcher) == PRESENCE_PACKAGE:
            body = presence_document(watched_uri, state_xml)
        else:
            body = dialog_info_document(watched_uri, cseq, state_xml)
        expires_s = max(watcher.expires_at - wall_ms // 1_000, 0)
        return self._send_notification(Notification(aor, watcher, cseq, expires_s, body))
