"""Presence follows a phone's TCP connection."""

from __future__ import annotations

import re

import pytest

from loadtests.machine.ports import find_free_port
from loadtests.nodes.servers import DOMAIN
from loadtests.phones.phone import Phone
from tests.support.servers.process_harness import SETTINGS
from tests.support.servers.stream_phone import StreamPhone

pytestmark = pytest.mark.compiled


def next_state(watcher: Phone) -> str:
    """Confirm the next NOTIFY and return its PIDF status."""
    notify = watcher.receive_matching(lambda packet: packet.method == "NOTIFY" and not packet.status)
    assert notify is not None
    watcher.respond(notify, 200, "OK")
    return re.findall(rb"<basic>(\w+)", notify.data)[0].decode()


def test_presence_closes_with_the_connection_and_reopens_with_the_next(make_server):
    server, tcp = make_server(SETTINGS, "sip"), find_free_port()
    text = server.config_path.read_text().replace("[node]", f'[node]\ndomains = ["{DOMAIN}"]')
    text = text.replace("receive_buffer", f'tcp = ["127.0.0.1:{tcp}"]\nreceive_buffer')
    server.config_path.write_text(f"{text}\n[dialog]\nenabled = true\n")
    server.start()
    contact, uri = "<sip:mobile@10.0.0.7;transport=tcp>", f"sip:mobile@{DOMAIN}"
    with Phone("desk", ("127.0.0.1", server.port)) as desk:
        with StreamPhone("mobile", ("127.0.0.1", tcp)) as mobile:
            mobile.register(contact=contact)
            headers = f"Event: presence\r\nContact: {desk.contact}\r\n"
            desk.send(desk.build_request("SUBSCRIBE", uri, to_uri=f"<{uri}>", headers=headers))
            assert next_state(desk) == "open"
        assert next_state(desk) == "closed"
        with StreamPhone("mobile", ("127.0.0.1", tcp)) as mobile:
            mobile.register(contact=contact, call_id="again")
            assert next_state(desk) == "open"
