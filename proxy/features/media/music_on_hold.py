"""Music on hold played by the media relay, from a file on the relay's host."""

from __future__ import annotations

from functools import partial
from typing import Final

from proxy.dialog.dialog import Dialog
from proxy.features.media.anchoring import Anchoring, name_at_engine, session_of
from proxy.features.media.bencode import Value
from proxy.features.media.relays import Answer, ignore

REPEATED: Final = 100_000  # repeat count, so that a short file lasts too


def play(media: Anchoring, dialog: Dialog, tag: bytes) -> None:
    """Start music on hold for the party with `tag`, if music is configured."""
    session = session_of(dialog)
    if media.music and session.engine:
        command = about(dialog, tag, "play media")
        command |= {"file": media.music, "repeat-times": REPEATED}
        media.engines.ask(session.engine, command, partial(played, media, session.engine), True)


def stop(media: Anchoring, dialog: Dialog, tag: bytes) -> None:
    """Stop music on hold for the party with `tag`."""
    session = session_of(dialog)
    if media.music and session.engine:
        command = about(dialog, tag, "stop media")
        # a new offer may have stopped it already
        media.engines.ask(session.engine, command, ignore, True)


def about(dialog: Dialog, tag: bytes, command: str) -> dict[str, Value]:
    """Build a media playback command for one party of a call."""
    name = name_at_engine(dialog, session_of(dialog).number)
    return {"command": command, "call-id": name, "from-tag": tag}


def played(media: Anchoring, engine: str, answer: Answer | None) -> None:
    """Log a playback failure with its reason, once per media relay."""
    if answer is not None and answer.get(b"result") == b"error" and engine not in media.silent:
        media.silent.add(engine)
        reason = answer.get(b"error-reason")
        media.worker.log.warning(
            "no music: the engine cannot play it", engine=engine, reason=reason
        )
