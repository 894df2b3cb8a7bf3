"""Deletes the sessions that calls have left on this node's loopback relays while a peer was serving them.

The peer cannot reach these relays, and a session that is left would keep playing music on hold into its call. The relay
is asked for its sessions, so that they are also found after a restart of this server.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from proxy.dialog.dialog import Dialog
from proxy.dialog.tracker import DialogTracker
from proxy.features.dialog_tracking.failover.takeover_scan import Rows, TakeoverScan
from proxy.features.media.anchoring import is_media_anchored, load_media_session
from proxy.features.media.bencode import BencodeValue
from proxy.features.media.commands import call_id_at_media_relay
from proxy.features.media.relays import MediaRelayClient, NgResponse

_MAX_LISTED_SESSIONS: Final = 500  # the response must fit into one datagram; deletions make room for the others


class FormerSessionCleanup:
    """Checks one loopback relay after a start or a change of a sharing tag, until it has no session of a peer's call.

    A session is deleted only on the evidence of its call's record, so those of other programs stay.
    """

    def __init__(self, client: MediaRelayClient, tracker: DialogTracker, relay_name: str) -> None:
        self._client = client
        self._tracker = tracker
        self._relay_name = relay_name
        self._key_by_session: dict[bytes, bytes] = {}  # of the last list; empty if a session has no call
        self._settled_at_count = -1  # the count of tag changes at which nothing was left to do
        self._is_running = False

    def tick(self, tag_change_count: int) -> None:
        """Start a check if one is due. Call this every second, in one worker."""
        if self._is_running or tag_change_count == self._settled_at_count:
            return
        if self._tracker.store.may_lack_peer_changes() or self._client.is_relay_down(self._relay_name):
            return
        self._is_running = True
        command: dict[str, BencodeValue] = {"command": "list", "limit": _MAX_LISTED_SESSIONS}
        self._client.send_command(self._relay_name, command, partial(self._on_list, tag_change_count), True)

    def _on_list(self, tag_change_count: int, response: NgResponse | None) -> None:
        """Find the calls of the listed sessions. The table has no index by Call-ID, so new ones need a scan."""
        if response is None:
            self._is_running = False
            return
        calls = response.get(b"calls")
        listed = [each for each in calls if isinstance(each, bytes)] if isinstance(calls, list) else []
        new_sessions: dict[bytes, list[bytes]] = {}  # by their ID without its suffix
        for session_id in set(listed).difference(self._key_by_session):
            new_sessions.setdefault(_split_session_id(session_id)[0], []).append(session_id)
        self._key_by_session = {each: self._key_by_session.get(each, b"") for each in listed}
        call_ids = {each.rpartition(b"/")[0] for each in new_sessions}

        def match_calls(rows: Rows) -> None:
            keys = (key for key, _ in rows if key.partition(b"\0")[0] in call_ids)
            for call in filter(None, map(self._tracker.get_dialog, keys)):
                for session_id in new_sessions.get(call_id_at_media_relay(call, ""), ()):
                    self._key_by_session[session_id] = call.key

        judge = partial(self._judge_sessions, tag_change_count)
        if new_sessions:
            TakeoverScan(self._client.worker, self._tracker.store.table, [match_calls], True, judge).start_now()
        else:
            judge()

    def _judge_sessions(self, tag_change_count: int) -> None:
        former = []
        has_peer_calls = False
        for session_id, key in self._key_by_session.items():
            if not key:
                continue
            call = self._tracker.get_dialog(key)
            if call is None or _has_left(call, session_id):
                former.append(session_id)
            elif not call.is_owned():
                has_peer_calls = True
        if not former and not has_peer_calls:
            self._settled_at_count = tag_change_count
            self._key_by_session = {}
        self._delete_next(former, {})

    def _delete_next(self, session_ids: list[bytes], last_response: NgResponse | None) -> None:
        """Delete one session after the other, because a burst of the large responses would overflow the socket."""
        if last_response is None or not session_ids:
            self._is_running = False
            return
        # With rtpengine's default delay, the session would keep its place in the list for 30 s.
        command: dict[str, BencodeValue] = {"command": "delete", "call-id": session_ids.pop(), "delete-delay": 0}
        self._client.send_command(self._relay_name, command, partial(self._delete_next, session_ids), True)


def _split_session_id(session_id: bytes) -> tuple[bytes, int]:
    """Return the ID of a call's first session, and the number of this session, which is 0 for the first."""
    base, _, suffix = session_id.rpartition(b"/")
    return (base, int(suffix)) if suffix.isdigit() else (session_id, 0)


def _has_left(call: Dialog, session_id: bytes) -> bool:
    """Return True if a call has released its media, or has moved on from a session and cannot return to it."""
    if not is_media_anchored(call):
        return not call.is_live
    session = load_media_session(call)
    suffixes = [session.relay_call_id_suffix]
    if session.previous_relay:
        suffixes.append(session.previous_relay.partition(" ")[2])
    # A later session is newer than this copy of the record.
    return _split_session_id(session_id)[1] < min(int(each) if each.isdecimal() else 0 for each in suffixes)
