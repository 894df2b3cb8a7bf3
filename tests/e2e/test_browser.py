"""Calls in both directions between a WebRTC browser and a UDP phone."""

from __future__ import annotations

import re

import pytest

from loadtests.machine.ports import find_free_port
from loadtests.phones.phone import Phone
from tests.e2e.browser_runner import Browser, is_browser_available
from tests.e2e.conftest import run_server
from tests.support.streams.pki import certificate

pytestmark = [pytest.mark.ours, pytest.mark.skipif(not is_browser_available(), reason="needs chromium and npm")]
FINGERPRINT = ":".join(["AB"] * 32)
# The minimal SDP that a browser accepts; real audio would need a media relay.
SDP = (
    "v=0\r\no=- 1 1 IN IP4 127.0.0.1\r\ns=-\r\nt=0 0\r\nm=audio 9 UDP/TLS/RTP/SAVPF 0\r\n"
    "c=IN IP4 127.0.0.1\r\na=ice-ufrag:abcd\r\na=ice-pwd:abcdefghijklmnopqrstuvwx\r\n"
    f"a=fingerprint:sha-256 {FINGERPRINT}\r\na=setup:SETUP\r\na=mid:MID\r\na=sendrecv\r\n"
    "a=rtcp-mux\r\na=rtpmap:0 PCMU/8000\r\n"
)


def sdp(setup: str, mid: str = "0") -> str:
    return SDP.replace("SETUP", setup).replace("MID", mid)


def test_browser_and_udp_phone_call_each_other(tmp_path):
    port = find_free_port()
    path, key = certificate(tmp_path, "sip.test")
    settings = f'[tls]\ncertificate = "{path}"\nkey = "{key}"\n'
    for server in run_server(tmp_path, stream_listen_addresses={"wss": [f"127.0.0.1:{port}"]}, settings=settings):
        browser = Browser(tmp_path, "browser", f"wss://127.0.0.1:{port}")
        try:
            with Phone("desk", (server.host, server.port)) as desk:
                desk.register()
                browser.expect("registered")
                browser_calls(browser, desk)
                desk_calls(browser, desk)
        finally:
            browser.stop()


def browser_calls(browser: Browser, desk: Phone) -> None:
    browser.commands.put("desk")
    packet = desk.expect(method="INVITE")
    mid = re.search(r"a=mid:(\S+)", packet.body)
    assert mid is not None
    desk.respond(packet, 180, "Ringing")
    desk.respond(packet, 200, "OK", body=sdp("active", mid[1]))
    desk.expect(method="ACK")
    browser.expect("talking")
    browser.commands.put("hang up")
    desk.respond(desk.expect(method="BYE"), 200, "OK")
    browser.expect("ended by local")


def desk_calls(browser: Browser, desk: Phone) -> None:
    invite = desk.build_invite("browser", body=sdp("actpass"))
    desk.send(invite)
    desk.expect(180)
    answer = desk.expect(200)
    assert "webrtc" in answer.body or "a=fingerprint" in answer.body
    desk.send(desk.build_in_dialog_request("ACK", invite, answer, cseq=desk.cseq))
    browser.expect("talking")
    desk.send(desk.build_in_dialog_request("BYE", invite, answer, cseq=desk.cseq + 1))
    desk.expect(200, "BYE")
    browser.expect("ended by remote")
