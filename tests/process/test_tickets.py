"""TLS phones resume their sessions with tickets after the streams process has crashed."""

from __future__ import annotations

import os
import signal
from pathlib import Path

from loadtests.machine.certificates import generate_certificate
from loadtests.machine.ports import find_free_port
from loadtests.machine.processes import child_pids_by_role
from loadtests.nodes.servers import Sipherd, wait_for
from loadtests.phones.tcp_tls_phones import TcpTlsPhone as Phone
from loadtests.phones.tcp_tls_phones import insecure_tls_context, register_all_phones, resume_tls_sessions

SETTINGS = '[tls]\ncertificate = "server.crt"\nkey = "server.key"\n'


def test_tls_session_ticket_survives_streams_crash(tmp_path: Path) -> None:
    generate_certificate(tmp_path)
    port = find_free_port()
    with Sipherd(tmp_path, settings=SETTINGS, stream_listen_addresses={"tls": [f"127.0.0.1:{port}"]}) as server:
        phone = Phone(port, insecure_tls_context())
        resume_tls_sessions([phone])
        assert phone.sock.session_reused
        before = child_pids_by_role(server.pid)["streams"]
        os.kill(before[0], signal.SIGKILL)
        wait_for(lambda: child_pids_by_role(server.pid).get("streams", before) != before)
        resume_tls_sessions([phone])
        assert phone.sock.session_reused
        assert register_all_phones([phone]) == 1
        phone.sock.close()
