"""The status page in Chromium: live updates, the phone layout, a search, and ending a call."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from functools import partial

import pytest

from loadtests.machine.ports import find_free_port
from loadtests.nodes.servers import wait_for
from loadtests.phones.phone import Phone, establish_call
from tests.e2e.conftest import run_server
from tests.e2e.page_viewer import Viewer

pytestmark = [pytest.mark.ours, pytest.mark.skipif(not shutil.which("chromium"), reason="needs chromium")]
SETTINGS = """
[dialog]
enabled = true
[gateways.carriers]
probe = 0
[gateways.carriers.members]
north = { uri = "sip:127.0.0.50", calls = 200 }
south = { uri = "sip:127.0.0.51", calls = 60 }
[control]
http = "127.0.0.1:PORT"
"""


def test_status_page_finds_and_ends_a_call(tmp_path):
    port = find_free_port()
    settings = SETTINGS.replace("PORT", str(port))
    for server in run_server(tmp_path, settings=settings):
        address = (server.host, server.port)
        with Phone("4930111", address) as caller, Phone("4930222", address) as callee, Viewer(tmp_path) as viewer:
            caller.register()
            callee.register()
            refused = caller.build_invite("4930333")
            caller.send(refused)
            caller.send_ack_for_failure(refused, caller.expect(404))
            establish_call(caller, callee)
            ask = partial(server.ctl, "history", about="4930111")
            wait_for(lambda ask=ask: "not reached" in str(ask()))
            viewer.open(f"http://127.0.0.1:{port}/")
            viewer.wait_for_text("Gateways")  # the text above it depends on the machine's load
            viewer.send_command("Input.insertText", text="4930")  # which the updates must not erase
            assert_live_updates(viewer, partial(server.ctl, "dr_gw_status", gw_id="south", status="0"))
            viewer.type("111")
            viewer.wait_for_text("Active calls")
            viewer.wait_for_text("called 4930333@example.com: not reached: no phone is registered")
            viewer.resize(1_000, 780)
            viewer.resize(380, 1_100, "dark")
            assert_cross_origin_blocked(viewer, port)
            for text in ("Active calls", "End this call?"):
                viewer.wait_for_text(text)
                viewer.evaluate("document.querySelector('[name=end] ~ button').focus()")
                viewer.press("Enter", 13, "\r")
            callee.expect(method="BYE")
            caller.expect(method="BYE")


def assert_live_updates(viewer: Viewer, disable_gateway: Callable[[], object]) -> None:
    """Assert that the overview reports a lost connection, then shows a change, and breaks no word at phone width."""
    viewer.send_command("Network.enable")
    viewer.send_command("Network.setBlockedURLs", urls=["*"])
    viewer.wait_for_text("No update from this node since")
    disable_gateway()
    viewer.send_command("Network.setBlockedURLs", urls=[])
    viewer.wait_for_text("disabled")
    assert viewer.evaluate("document.getElementById('stale').hidden")
    viewer.resize(320, 900)
    lines = "[...document.querySelectorAll('.gateways :is(a, span)')].map(word => word.getClientRects().length)"
    assert viewer.evaluate(lines) == [1] * 4


def assert_cross_origin_blocked(viewer: Viewer, port: int) -> None:
    """Assert that a page from another origin can neither read nor submit forms."""
    page_url = viewer.evaluate("location.href")
    viewer.open("data:text/html,elsewhere")
    url = f"http://127.0.0.1:{port}/"
    refused = ".then(answer => answer.text(), () => 'refused')"
    assert viewer.evaluate(f"fetch('{url}'){refused}") == "refused"
    assert viewer.evaluate(f"fetch('{url}mi', {{method: 'POST', body: '{{}}'}}){refused}") == "refused"
    viewer.evaluate(
        f"document.body.innerHTML = `<form method=post action='{url}'><input name=gateway"
        " value=north><input name=to value=0></form>`; document.forms[0].submit()"
    )
    viewer.wait_for_text("Changes are accepted only from this server's own console.")
    viewer.open(page_url)
    assert viewer.evaluate("document.body.innerText.match(/Enable/)") is None
    viewer.wait_for_text("Active calls")
