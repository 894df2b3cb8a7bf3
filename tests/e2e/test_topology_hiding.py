"""Calls and transfers with topology hiding and in B2BUA mode."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from loadtests.nodes.servers import Sipherd
from loadtests.phones.baresip import Baresip, call_and_check_audio, wait_for_two_way_audio
from loadtests.phones.party import AutoReplyUserAgent, SharedUdpTransport
from tests.e2e.worker_crash import WorkerCrash
from tests.support.servers.load_runs import run

pytestmark = pytest.mark.ours
POLICY = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request):
    if request.method == "REGISTER":
        request.save()
    elif request.in_dialog:
        request.relay()
    elif not request.uri.user:
        request.reply(200)
    else:
        request.HIDE
        request.relay(request.lookup())
"""
SETTINGS = '[routing]\nscript = "policy.py"\n'
DIALOG_SETTINGS = SETTINGS + "[dialog]\nenabled = true\n"
KINDS = {
    "encrypted": ("hide_topology(call_id=True)", SETTINGS),
    "tracked": ("hide_topology(call_id=True)", DIALOG_SETTINGS),
    "between": ("b2bua()", DIALOG_SETTINGS),
}


def hiding_server(hides: str, settings: str, directory: Path) -> Sipherd:
    """Create a server whose policy calls the given topology hiding method."""
    (directory / "policy.py").write_text(POLICY.replace("HIDE", hides))
    return Sipherd(directory, settings=settings)


@pytest.fixture(params=KINDS)
def start(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Callable[..., Baresip]]:
    """A factory of registered softphones, for each kind of topology hiding."""
    with ExitStack() as stack:
        server = stack.enter_context(hiding_server(*KINDS[request.param], tmp_path))

        def phone(user: str, **options: object) -> Baresip:
            soft = Baresip(tmp_path / user, user, server.port, **options)  # type: ignore[arg-type]
            stack.callback(soft.stop)
            soft.wait_registered()
            return soft

        yield phone


def test_softphones_talk_and_transfer(start):
    alice, bob, carol = start("alice"), start("bob", tone=700.0), start("carol", tone=1100.0)
    call_and_check_audio(alice, bob)
    call_and_check_audio(bob, alice)

    alice.command("dial", f"sip:bob@{bob.domain}")
    bob.wait_event("CALL_INCOMING")
    bob.command("accept")
    for phone in (alice, bob):
        phone.wait_event("CALL_ESTABLISHED")
    wait_for_two_way_audio(alice, bob)
    bob.command("transfer", f"sip:carol@{carol.domain}")
    carol.wait_event("CALL_INCOMING")
    carol.command("accept")
    assert bob.wait_event("CALL_CLOSED")["param"] == "Call transfered", "a NOTIFY reported the transfer to Bob"
    carol.wait_event("CALL_ESTABLISHED")
    wait_for_two_way_audio(alice, carol)
    carol.command("hangup")
    alice.wait_event("CALL_CLOSED")


CRASH_POINTS = [("before", "INVITE"), ("after", "INVITE"), ("before", "ACK")]


@pytest.mark.parametrize(("when", "method"), CRASH_POINTS)
def test_b2bua_call_setup_survives_worker_crash(tmp_path: Path, when: str, method: str) -> None:
    """All workers are killed while a call is being set up in B2BUA mode."""
    with ExitStack() as stack:
        server = stack.enter_context(hiding_server(*KINDS["between"], tmp_path))
        ann, bob = (AutoReplyUserAgent(name, SharedUdpTransport((server.host, server.port))) for name in ("ann", "bob"))
        for party in (ann, bob):
            stack.callback(party.shared_transport.close)
            party.register()
        crash = WorkerCrash(server, bob, when, method)
        ann_dialog, bob_dialog = ann.establish_call_with_party(bob)
        crash.wait()
        packet = bob.expect("INVITE")
        assert packet.get("CSeq") == "1 INVITE"
        assert packet.get("Call-ID").startswith("B2B.")
        ann.wait_until_bridged(ann_dialog, bob)
        (session,) = server.ctl("b2b_list")["Tuples"]
        assert session["SERVERS"][0]["key"].startswith(ann_dialog.call_id)
        bob.end_call(bob_dialog, ann)


def test_bridged_responses_reach_requester_on_another_worker():
    """The transfer target has its own dialog, which half the time belongs to another worker."""
    options = ("--calls", 12, "--rate", 12, "--kills", 0, "--pause", 0.1, "--way", "between")
    assert run("reliability.transfers", *options, "--stories", "consulted")["records"] == 24
