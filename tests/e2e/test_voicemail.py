"""MWI with the shipped residential policy and the messages of Asterisk's chan_pjsip."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from loadtests.nodes.servers import DOMAIN, PROJECT_ROOT, Server
from loadtests.phones.credentials import Credentials
from loadtests.phones.phone import Phone
from loadtests.phones.wire import Dialog
from tests.e2e.conftest import run_server
from tests.support.servers.subscribers import add_user
from workers.storage.setup import create_tables

pytestmark = pytest.mark.ours

PASSWORD = "wonderland"
SETTINGS = """
[auth]
enabled = true
[storage]
urls = ["sqlite:///users.db"]
[dialog]
enabled = true
capacity = 100
[routing]
script = "residential.py"
"""
SUMMARY = "Messages-Waiting: {}\r\nMessage-Account: sip:alice@voicemail\r\nVoice-Message: {}\r\n"
MWI_HEADERS = (
    "Event: message-summary\r\nSubscription-State: active\r\n"
    "Allow-Events: message-summary, presence, dialog, refer\r\n"
    "Content-Type: application/simple-message-summary\r\n"
)


@pytest.fixture(scope="module")
def voicemail() -> Iterator[Phone]:
    with Phone("voicemail", ("127.0.0.1", 0), "127.0.0.2") as phone:
        yield phone


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory, voicemail: Phone) -> Iterator[Server]:
    directory = tmp_path_factory.mktemp("server")
    script = (PROJECT_ROOT / "conf" / "examples" / "residential.py").read_text()
    (directory / "residential.py").write_text(script.replace("192.0.2.20:5060", voicemail.address))
    users = f"sqlite:///{directory}/users.db"
    create_tables(users)
    add_user(users, "alice", DOMAIN, DOMAIN, PASSWORD)
    yield from run_server(directory, settings=SETTINGS)


@pytest.fixture(scope="module")
def alice(server: Server, voicemail: Phone) -> Iterator[Phone]:
    at = ("127.0.0.1", server.port)
    voicemail.server = at
    with Phone("alice", at) as phone:
        assert phone.send_request_with_digest_auth("REGISTER", "", Credentials("alice", PASSWORD)).status == 200
        yield phone


def expect_mwi_notify(phone: Phone) -> str:
    """Respond to the next NOTIFY and return its Voice-Message value."""
    packet = phone.expect(method="NOTIFY")
    phone.respond(packet, 200, "OK")
    return packet.body.partition("Voice-Message: ")[2].strip()


def test_mwi_subscribe_reaches_voicemail_server(alice: Phone, voicemail: Phone) -> None:
    expected = f"Contact: {alice.contact}\r\nEvent: message-summary\r\nExpires: 600\r\n"
    uri = "sip:alice@example.com"
    alice.send(alice.build_request("SUBSCRIBE", uri, headers=expected, call_id="mwi"))
    credentials = Credentials("alice", PASSWORD)
    assert credentials.store_challenge(alice.receive_final_response("SUBSCRIBE"))
    line = credentials.authorization_header("SUBSCRIBE", uri, "once")
    subscribe = alice.build_request("SUBSCRIBE", uri, headers=expected + line, call_id="mwi")
    alice.send(subscribe)
    packet = voicemail.expect(method="SUBSCRIBE")
    assert packet.uri == f"sip:alice@{voicemail.address}"
    assert "Authorization" not in packet.data.decode()
    voicemail.respond(packet, 200, "OK", tag="as1", headers="Expires: 600\r\n")
    answer = alice.expect(200, "SUBSCRIBE")
    dialog = Dialog.for_callee(packet, "as1")
    for number, messages in enumerate(("0/0 (0/0)", "1/0 (0/0)"), 1):
        body = SUMMARY.format("no" if messages[0] == "0" else "yes", messages)
        notify = dialog.build_in_dialog_request(voicemail, "NOTIFY", number, MWI_HEADERS, body)
        voicemail.send(notify.replace("Content-Type: application/sdp\r\n", ""))
        assert expect_mwi_notify(alice) == messages
        voicemail.expect(200, "NOTIFY")
    refresh = Dialog.for_caller(subscribe, answer).build_in_dialog_request(alice, "SUBSCRIBE", 9, expected)
    alice.send(refresh)
    voicemail.respond(voicemail.expect(method="SUBSCRIBE"), 200, "OK", headers="Expires: 600\r\n")
    alice.expect(200, "SUBSCRIBE")


@pytest.mark.parametrize("domain", ["example.com", "voicemail.invalid"])
def test_unsolicited_mwi_notify_reaches_phone(alice: Phone, voicemail: Phone, domain: str) -> None:
    """Asterisk's `mailboxes` option: `from_domain` may be local, and it has no password."""
    voicemail.aor = f"sip:alice@{domain}"
    lines = f"Contact: {voicemail.contact}\r\n{MWI_HEADERS}"
    body = SUMMARY.format("yes", "2/1 (0/0)")
    notify = voicemail.build_request("NOTIFY", "sip:alice@example.com", headers=lines, body=body)
    voicemail.send(notify.replace("Content-Type: application/sdp\r\n", ""))
    assert expect_mwi_notify(alice) == "2/1 (0/0)"
    voicemail.expect(200, "NOTIFY")
