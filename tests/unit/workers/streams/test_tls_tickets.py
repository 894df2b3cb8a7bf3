"""Tests for TLS session resumption by ticket across processes and reloads."""

from __future__ import annotations

import os
import ssl
from pathlib import Path

import pytest

from loadtests.machine.certificates import generate_certificate
from tests.support.streams.tls_handshake import handshake, phone_context
from workers.streams.tls_tickets import set_session_ticket_key
from workers.tables.ticket_key import TLS_TICKET_KEY_BYTES


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("tls")
    generate_certificate(path)
    return path


def server_context(directory: Path, key: bytes, verify_mode: ssl.VerifyMode = ssl.CERT_NONE) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(directory / "server.crt", directory / "server.key")
    context.verify_mode = verify_mode
    assert set_session_ticket_key([context], key)
    return context


def test_session_resumes_on_any_context_with_same_ticket_key(directory):
    """Sessions are not resumed when the server requests client certificates."""
    key, phone, reused = os.urandom(TLS_TICKET_KEY_BYTES), phone_context(), []
    for verify_mode in (ssl.CERT_NONE, ssl.CERT_OPTIONAL):
        session = handshake(server_context(directory, key, verify_mode), phone).session
        for shared in (key, os.urandom(TLS_TICKET_KEY_BYTES)):
            connection = handshake(server_context(directory, shared, verify_mode), phone, session)
            reused.append(connection.session_reused)
    assert reused == [True, False, False, False]
