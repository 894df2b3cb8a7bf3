"""Commands that move established calls to another media relay."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Any, Final

from proxy.dialog.dialog import Dialog
from proxy.features.media.anchoring import is_media_anchored, load_media_session
from proxy.features.media.move_state import BY_COMMAND, MediaMove, request_move
from proxy.features.media.session import MediaSession
from workers.control.commands.command import NOT_FOUND, SERVER_ERROR, CommandError
from workers.control.commands.declaration import Scope, command
from workers.control.commands.dialog_base import DialogCommandBase
from workers.control.commands.media import MediaCommands
from workers.runtime.dialogs import request_media_check
from workers.runtime.media_relays import iter_media_relays
from workers.system.clocks import wall_ms

_MOVES_STARTED_AT_ONCE: Final = 100


class MediaMoveCommands(MediaCommands, DialogCommandBase):
    """The media relay commands, with those that need the dialog table."""

    @command(
        changes=True,
        scope=Scope.ACTIVE_NODE,
        parameters={
            "url": "The relay's control address, as rtpengine_show shows it.",
            "to": "The relay that gets the calls. By default, they are spread over the other relays of their set.",
            "force": "Also move the calls that might lose their audio; see docs/media.md.",
        },
        fields={
            "moving": "The calls that this node has begun to move.",
            "on_other_nodes": "The relay's calls for which another node is active. Run the command there too.",
        },
    )
    def rtpengine_move(self, url: str, to: str = "", force: bool = False) -> dict[str, int]:
        """Empty an rtpengine instance: disable it for new calls, and move its calls.

        A call that might lose its audio stays, unless `force` is set. `rtpengine_calls` shows the progress.
        """
        source, target = url.removeprefix("udp:"), self._require_relay(to)
        if source == target:
            raise CommandError(SERVER_ERROR, "The calls cannot move to the rtpengine that is to be emptied")
        calls = [each for each in self._iter_anchored_calls() if each[1].relay_name == source]
        self._check_targets(calls, target, None)
        if not calls or self._is_listed(source):  # a relay that a reload has removed can still have calls
            self.rtpengine_enable(url, "0")
        return self._start_moves(calls, target, None, force)

    @command(
        changes=False,
        fields={
            "url": "The relay's control address.",
            "calls": "Its calls, including those of other nodes.",
            "moving": "Those of them that wait to be moved.",
        },
    )
    def rtpengine_calls(self) -> list[dict[str, Any]]:
        """Count the calls on each rtpengine instance, and those that are moving away from it."""
        calls = Counter({relay.uri: 0 for relay in iter_media_relays(self._relay_sets())})
        moving = Counter[str]()
        for call, session in self._iter_anchored_calls():
            name = session.previous_relay.partition(" ")[0] or session.relay_name
            calls[name] += 1
            moving[name] += bool(call.media_move)
        return [{"url": f"udp:{name}", "calls": count, "moving": moving[name]} for name, count in calls.items()]

    @command(
        changes=True,
        scope=Scope.ACTIVE_NODE,
        parameters={
            "engine": "Only rtpengine is supported.",
            "set": "Only the calls of this set.",
            "node": "Only the calls on the relay with this control address.",
            "new_set": "The set to move them to.",
            "new_node": "The relay to move them to. By default, another one of the set.",
        },
    )
    def rtp_relay_update(
        self, engine: str = "", set: int | None = None, node: str = "", new_set: int | None = None, new_node: str = ""
    ) -> str:
        """Move the calls of a set or an instance, as OpenSIPS does. New calls can still use that instance."""
        if engine not in ("", "rtpengine"):
            raise CommandError(NOT_FOUND, "The only RTP relay engine is rtpengine")
        source, target = self._require_relay(node), self._require_relay(new_node)
        calls = [
            (call, session)
            for call, session in self._iter_anchored_calls()
            if source in ("", session.relay_name) and set in (None, session.relay_set)
        ]
        self._check_targets(calls, target, new_set)
        self._start_moves(calls, target, new_set)
        return "OK"

    def _iter_anchored_calls(self) -> Iterator[tuple[Dialog, MediaSession]]:
        for call in filter(is_media_anchored, self._iter_dialogs()):
            if (session := load_media_session(call)).relay_name:
                yield call, session

    def _require_relay(self, url: str) -> str:
        name = url.removeprefix("udp:")
        if url and not self._is_listed(name):
            raise CommandError(NOT_FOUND, "RTPEngine not found")
        return name

    def _is_listed(self, name: str) -> bool:
        return any(relay.uri == name for relay in iter_media_relays(self._relay_sets()))

    def _check_targets(self, calls: list[tuple[Dialog, MediaSession]], target: str, new_set: int | None) -> None:
        """Raise CommandError unless each call has a relay to move to."""
        usable = {
            (each["Set"], relay["url"].removeprefix("udp:"))
            for each in self.rtpengine_show()
            for relay in each["Nodes"]
            if not relay["down"] and not relay["disabled"]
        }
        if target and all(name != target for _, name in usable):
            raise CommandError(SERVER_ERROR, f"{target} is down or disabled")
        for _, session in () if target else calls:
            wanted = session.relay_set if new_set is None else new_set
            if not any(number == wanted and name != session.relay_name for number, name in usable):
                raise CommandError(SERVER_ERROR, f"Set {wanted} has no other rtpengine that is up and enabled")

    def _start_moves(
        self, calls: list[tuple[Dialog, MediaSession]], target: str, new_set: int | None, is_forced: bool = False
    ) -> dict[str, int]:
        owned, now_ms = [each for each in calls if each[0].is_owned()], wall_ms()
        target_set, started = b"" if new_set is None else b"%d" % new_set, 0
        for call, session in owned:
            move = MediaMove(BY_COMMAND, now_ms, session.relay_name.encode(), target.encode(), target_set)
            move.is_forced = is_forced
            started += request_move(call, move)
            if started <= _MOVES_STARTED_AT_ONCE:  # the timekeeper paces the rest
                request_media_check(self._process_context, call)
            self._process_context.heartbeat()
        return {"moving": started, "on_other_nodes": len(calls) - len(owned)}
