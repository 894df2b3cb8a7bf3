"""Music that a media engine plays to who waits, from a file on its own machine."""

from __future__ import annotations

from functools import partial
from typing import Final

from proxy.dialog.dialog import Dialog
from proxy.features.media.anchoring import Anchoring, name_at_engine, session_of
from proxy.features.media.bencode import Value
from proxy.features.media.relays import Answer, ignore

REPEATED: Final = 100_000  # times, so that a short tune lasts as well


def play(media: Anchoring, dialog: Dialog, tag: bytes) -> None:
    """Let one side of a call hear music, if there is any."""
    session = session_of(dialog)
    if media.music and session.engine:
        command = about(dialog, tag, "play media")
        command |= {"file": media.music, "repeat-times": REPEATED}
        media.engines.ask(session.engine, command, partial(played, media, session.engine), True)


def stop(media: Anchoring, dialog: Dialog, tag: bytes) -> None:
    """Let it hear whoever talks to it."""
    session = session_of(dialog)
    if media.music and session.engine:
        command = about(dialog, tag, "stop media")
        media.engines.ask(session.engine, command, ignore, True)  # a new offer has ended it, too


def about(dialog: Dialog, tag: bytes, command: str) -> dict[str, Value]:
    """A command to an engine about what one side hears."""
    name = name_at_engine(dialog, session_of(dialog).number)
    return {"command": command, "call-id": name, "from-tag": tag}


def played(media: Anchoring, engine: str, answer: Answer | None) -> None:
    """An engine has answered: of one that could not play the log has one line, and the reason."""
    if answer is not None and answer.get(b"result") == b"error" and engine not in media.silent:
        media.silent.add(engine)
        reason = answer.get(b"error-reason")
        media.worker.log.warning(
            "no music: the engine cannot play it", engine=engine, reason=reason
        )
