"""Steps that the scenarios share, and the judge: both parties hear each other, and no channel is left."""

from __future__ import annotations

from pathlib import Path

from loadtests.nodes.servers import wait_until
from loadtests.phones.baresip import Baresip
from loadtests.phones.phone import WAIT_TIMEOUT_S
from loadtests.reliability.asterisk.deployment import Deployment
from loadtests.reliability.asterisk.desk_phone import DeskPhone
from loadtests.reliability.ledger.agent import Leg


def dial(caller: Baresip, number: str) -> None:
    """Start a call, and forget the events of earlier ones."""
    caller.command("listcalls")  # its response follows all pending events
    caller.events.clear()
    caller.command("dial", f"sip:{number}@{caller.domain}")


def accept(callee: Baresip) -> None:
    """Wait for a call, and answer it."""
    callee.wait_event("CALL_INCOMING")
    callee.command("accept")
    callee.wait_event("CALL_ESTABLISHED")


def connect(caller: Baresip, callee: Baresip, number: str = "") -> None:
    """Set up a call to `number`, by default the callee's own, and check its audio."""
    dial(caller, number or callee.user)
    accept(callee)
    caller.wait_event("CALL_ESTABLISHED")
    check_audio(caller, callee)


def call_desk_phone(caller: Baresip, desk: DeskPhone) -> Leg:
    """Register a desk phone and call it; return its side of the call."""
    desk.register()
    dial(caller, desk.user)
    dialog = desk.respond_to_call()
    check_echo(caller, desk)
    return dialog


def hang_up(phone: Baresip, other: Baresip) -> None:
    """Hang up, and wait until the other party has its BYE."""
    phone.command("hangup")
    other.wait_event("CALL_CLOSED")


def check_audio(one: Baresip, other: Baresip) -> None:
    """Check that each phone hears the other's tone from now on."""
    ends = [(one, other.tone, _end_of_recording(one)), (other, one.tone, _end_of_recording(other))]

    def deaf_users() -> list[str]:
        return [phone.user for phone, tone, since in ends if not phone.has_received_tone(tone, since)]

    assert wait_until(lambda: not deaf_users(), WAIT_TIMEOUT_S, 0.4), f"no audio at {deaf_users()}"


def check_echo(caller: Baresip, desk: DeskPhone) -> None:
    """Check that the caller's tone comes back from a desk phone from now on."""
    since = _end_of_recording(caller)

    def hears_echo() -> bool:
        desk.send_silence()
        return caller.has_received_tone(caller.tone, since)

    assert wait_until(hears_echo, WAIT_TIMEOUT_S, 0.4), f"no echo at {caller.user}"


def check_idle(site: Deployment) -> None:
    """Check that no Asterisk has a channel, and that sipherd has no call."""

    def count_calls() -> list[int]:
        dialogs = site.pair.active_node.statistics("active_dialogs", "early_dialogs")
        return [*(each.count_channels() for each in site.asterisks), sum(dialogs.values())]

    assert wait_until(lambda: not any(count_calls()), WAIT_TIMEOUT_S, 0.2), f"channels and calls left: {count_calls()}"


def _end_of_recording(phone: Baresip) -> tuple[Path, int] | None:
    if not any(phone.directory.glob("dump-*-dec.wav")):
        return None
    path = phone.recording()
    return path, path.stat().st_size
