"""`sipherd convert --compare` gives both servers a simulated rtpengine."""

from __future__ import annotations

import shutil
import socket
from pathlib import Path

import pytest

from sipherd.converter.compare import comparison
from sipherd.converter.compare.media_relay import RELAY_ADDRESS, running_media_relay

SCRIPT = """#!KAMAILIO
listen=udp:192.0.2.100:5060
loadmodule "tm.so"
loadmodule "sl.so"
loadmodule "pv.so"
loadmodule "rtpengine.so"
modparam("rtpengine", "rtpengine_sock", "udp:127.0.0.1:2223")
request_route {
    rtpengine_manage();
    $du = "sip:192.0.2.50";
    t_relay();
}
"""


@pytest.mark.skipif(not shutil.which("kamailio"), reason="kamailio is not installed")
def test_both_servers_are_configured_with_the_simulated_relay(tmp_path, monkeypatch):
    configurations = []

    def read_configuration(command, *_):
        configurations.extend(Path(word).read_text() for word in map(str, command) if word.endswith((".cfg", ".toml")))
        return []

    monkeypatch.setattr(comparison, "standard_scenarios", lambda *_: [])
    monkeypatch.setattr(comparison, "run_isolated", lambda run, *arguments, timeout_s: run(*arguments))
    monkeypatch.setattr(comparison, "_run_scenarios_on_server", read_configuration)
    (tmp_path / "kamailio.cfg").write_text(SCRIPT)
    comparison.compare_servers(tmp_path / "kamailio.cfg", {}, "kamailio")
    assert [RELAY_ADDRESS in text for text in configurations] == [True, True]


def test_simulated_relay_rewrites_the_media_address():
    host, port = RELAY_ADDRESS.split(":")
    with running_media_relay(), socket.socket(type=socket.SOCK_DGRAM) as client:
        client.sendto(b"7 d7:command5:offer3:sdp17:c=IN IP4 10.0.0.1e", (host, int(port)))
        assert client.recv(1_000) == b"7 d6:result2:ok3:sdp20:c=IN IP4 192.0.2.200e"
