"""Tests for TLS trust, and for how the streams process tracks certificates, bans and workers."""

from __future__ import annotations

import gc
import os
import socket
import ssl
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from types import SimpleNamespace
from typing import Any

import pytest

from proxy.constants import FIRST_STREAM_LISTENER_ID, TCP, TLS
from proxy.limits.counters import CONNECTIONS_OPENED, TLS_CERTIFICATE_DAYS_LEFT
from proxy.limits.source_keys import parse_source_key
from proxy.shm.draining_calls import CallIdsOfDrainingWorker
from proxy.shm.flood_sources import FloodSourceTable
from proxy.shm.flows import STREAMS_PROCESS_STATE_ACCEPTING, STREAMS_PROCESS_STATE_STOPPED, FlowTable, FlowTables
from proxy.shm.inbox import InterProcessQueue
from proxy.shm.worker_table import WorkerCommand
from proxy.sip.address import parse_address
from tests.support.streams.loop_harness import UNSENT, harness
from tests.support.streams.pki import certificate
from tests.support.streams.tls_handshake import handshake, phone_context
from tests.support.workers.changed_settings import with_setting
from tests.support.workers.child_fixtures import is_readable, without_root_privileges
from workers.runtime.child import ChildProcessContext
from workers.runtime.mailbox import IpcMailbox
from workers.settings.certificates import TlsContexts, stat_tls_files
from workers.settings.streams import TlsSettings
from workers.settings.value_types import Endpoint
from workers.streams.process import StreamTransportProcess, run
from workers.streams.worker_dispatch import WorkerDispatcher
from workers.system.stream_listeners import StreamListener, open_listening_socket
from workers.tables.shared_files import draining_calls_file_name, inbox_file_name
from workers.tables.streams import StreamListenersAndQueues
from workers.tables.ticket_key import TICKET_KEY_LIFETIME_S, SharedTicketKey


@pytest.mark.parametrize("verifies", [True, False])
def test_server_name_is_verified_unless_disabled(verifies):
    tls_settings = TlsSettings() if verifies else TlsSettings(verify_servers=False)
    client, days_left = (TlsContexts(tls_settings).client, TlsContexts(tls_settings).days_until_expiry)
    expected = ssl.CERT_REQUIRED if verifies else ssl.CERT_NONE
    assert (client.verify_mode, client.check_hostname, days_left) == (expected, verifies, 0)


def test_only_configured_cas_are_trusted(tmp_path):
    own_certificate, key = certificate(tmp_path, "sip.example.com")
    carriers, trunks = (certificate(tmp_path, name)[0] for name in ("carriers.ca", "trunks.ca"))
    settings = {"certificate": own_certificate, "key": key, "server_ca": carriers, "client_ca": trunks}
    tls_contexts = TlsContexts(TlsSettings.model_validate(settings))
    assert tls_contexts.server is not None

    def trusted(tls_context: ssl.SSLContext) -> list[str]:
        return [dict(*cert["subject"])["commonName"] for cert in tls_context.get_ca_certs()]

    assert (trusted(tls_contexts.client), trusted(tls_contexts.server)) == (["carriers.ca"], ["trunks.ca"])
    assert tls_contexts.server.verify_mode == ssl.CERT_OPTIONAL


def assert_session_resumes_in_rebuilt_context(process, context) -> None:
    phone = phone_context()
    contexts = [process.build_connection_handshaker(context).certificates for _ in range(2)]
    session = handshake(contexts[0].server_contexts[0], phone).session
    assert handshake(contexts[1].server_contexts[-1], phone, session).session_reused, (
        "session tickets are valid in all contexts"
    )


def assert_ticket_key_rotates(process) -> None:
    phone, server = phone_context(), process.loop.connection_handshaker.certificates.server_contexts[0]
    for age_s, is_valid in (
        (TICKET_KEY_LIFETIME_S - 1, True),
        (TICKET_KEY_LIFETIME_S, False),
        (TICKET_KEY_LIFETIME_S + 1, True),
    ):
        session = handshake(server, phone).session
        process.rotate_ticket_key(1e9 + age_s)
        assert handshake(server, phone, session).session_reused == is_valid


def test_renewed_certificate_is_used_once_files_are_complete(context, tmp_path, lines, monkeypatch):
    path, key = certificate(tmp_path, "sip.example.com", stem="shown")
    context.config = context.config.model_copy(update={"tls": TlsSettings(certificate=path, key=key)})
    listeners = [SimpleNamespace(transport=TLS)]
    tables = [FlowTable.create(index, 7) for index in (0, 1)]
    context.stream_tables = SimpleNamespace(
        listeners=listeners, tls_ticket_key=SharedTicketKey(), flow_tables=FlowTables(tables)
    )
    process: Any = StreamTransportProcess.__new__(StreamTransportProcess)
    process.flow_table = tables[1]
    process.shared_ticket_key = context.stream_tables.tls_ticket_key
    process.ticket_key = process.shared_ticket_key.current(1e9)
    tables[1].reset()
    process.process_context, process.tls_file_metadata = context, stat_tls_files(context.config.tls)
    counted = context.tables.process_table.counters(3)
    process.loop = SimpleNamespace(connection_handshaker=process.build_connection_handshaker(context), counters=counted)
    assert process.update_cert_days_left() == counted.get(TLS_CERTIFICATE_DAYS_LEFT) == 29

    def renewed(write: Callable[[], object]) -> bool:
        before = process.loop.connection_handshaker
        write(), process.reload_certificates()
        return process.loop.connection_handshaker is not before

    assert_session_resumes_in_rebuilt_context(process, context)
    assert_ticket_key_rotates(process)
    assert not renewed(lambda: None)
    assert renewed(lambda: os.utime(key, (1, 1))), "the key file may be written last"
    for write in (lambda: path.write_text("half of it"), lambda: None):
        assert not renewed(write)
    assert sum("cannot reload certificate" in line for line in lines) == 1
    assert not renewed(path.unlink)
    assert "No such file" in lines[-1]
    tmp_path.chmod(0)
    with without_root_privileges():
        assert not renewed(lambda: None), "an unreadable directory is not fatal either"
    tmp_path.chmod(0o700)
    assert "Permission denied" in lines[-1]
    assert renewed(lambda: certificate(tmp_path, "sip.example.com", stem="shown", days=9))
    assert "certificate reloaded days_left=8" in lines[-1]
    assert counted.get(TLS_CERTIFICATE_DAYS_LEFT) == 8
    assert renewed(lambda: key.chmod(0o640)), "the file may have been unreadable until now"
    certificate(tmp_path, "sip.example.com", stem="shown", days=5)
    process.loop.connection_limiter = SimpleNamespace()
    process.prepare_reload(context)()
    assert (counted.get(TLS_CERTIFICATE_DAYS_LEFT), renewed(lambda: None)) == (4, False), "loaded by the reload"
    commit = process.prepare_reload(context)
    os.utime(key, (2, 2))
    commit()
    assert renewed(lambda: None), "a file that changes during a reload is loaded afterwards"
    tables[0].reset()
    assert process.update_cert_days_left() == 4
    assert counted.get(TLS_CERTIFICATE_DAYS_LEFT) == 0, "only one of several processes reports it"
    later = time.time() + 10 * 86_400
    monkeypatch.setattr(time, "time", lambda: later)
    assert process.update_cert_days_left() == 0, "the certificate has expired"
    tables[0].set_owner_process_state(STREAMS_PROCESS_STATE_STOPPED)
    later -= 8 * 86_400
    assert (renewed(lambda: None), counted.get(TLS_CERTIFICATE_DAYS_LEFT)) == (False, 2), (
        "the gauge follows the time without a renewal"
    )


@pytest.mark.parametrize("index", [0, 1])
def test_streams_process_serves_its_own_socket_of_each_listener(context, tmp_path, monkeypatch, index):
    done: list[object] = []  # process-wide changes, which would affect the test process
    monkeypatch.setattr("workers.system.memory.set_memory_limit", done.append)
    monkeypatch.setattr("workers.streams.process.raise_open_file_limit", lambda: done.append("files"))
    monkeypatch.setattr("workers.system.priority.use_batch_scheduling", lambda: done.append("batch"))
    monkeypatch.setattr(gc, "freeze", lambda: done.append("frozen"))
    monkeypatch.setattr(gc, "set_threshold", done.append)
    path, key = certificate(tmp_path, "sip.example.com")
    context.config = with_setting(context.config, "streams", "origins", ("https://phone.test",))
    context.config = context.config.model_copy(update={"tls": TlsSettings(certificate=path, key=key)})
    endpoint, tables = (Endpoint("127.0.0.1", 0), [FlowTable.create(process, 7) for process in (0, 1)])
    context.index, context.supervisor_liveness_fd, context.stop_fd = (index, os.eventfd(0), os.eventfd(1))
    with ExitStack() as stack:
        listeners = {}
        for number, transport in enumerate((TCP, TLS), FIRST_STREAM_LISTENER_ID):
            sock = stack.enter_context(open_listening_socket(transport, endpoint))
            listeners[number] = StreamListener(number, transport, endpoint, sock)
            stack.enter_context(socket.create_connection(sock.getsockname())).sendall(b"\x16")
            assert is_readable(sock, 5_000)
        mailboxes = (IpcMailbox.open(4_096), IpcMailbox.open(4_096))
        context.stream_tables = StreamListenersAndQueues((*listeners.values(),), mailboxes, FlowTables(tables))
        tables[0].reset()
        assert run(context) == 0
        loop, counted = (
            context.reload_prepare_callback.__self__.loop,
            context.tables.process_table.counters(context.process_table_row),
        )
        for connection in [*loop.connections.values()]:
            loop.close(connection, "the test is over")
    for fd in (context.supervisor_liveness_fd, context.stop_fd):
        os.close(fd)
    assert done == [context.config.streams.memory_mb, "files", "frozen", 50_000, "batch"]
    assert (loop.flows, loop.wake_fd) == (tables[index], mailboxes[index].eventfd)
    assert (loop.listeners_by_id, loop.connection_handshaker.allowed_websocket_origins) == (
        listeners,
        ("https://phone.test",),
    )
    assert (counted.get(CONNECTIONS_OPENED), loop.flows.owner_process_state) == (2, STREAMS_PROCESS_STATE_STOPPED)
    assert counted.get(TLS_CERTIFICATE_DAYS_LEFT) == (0 if index else 29)


def test_bans_are_checked_each_second_and_certificates_every_five(context, monkeypatch):
    def run_until(deadline: float) -> bool:
        done.append(f"runs {deadline - loop.now:.1f}")
        loop.now += 0.5
        return loop.now <= 1_130

    poller, done = SimpleNamespace(register=lambda fd, _: done.append(f"watches {fd}")), []
    context.stop_fd, context.supervisor_liveness_fd = -2, -3
    loop = SimpleNamespace(now=1_000.0, wake_fd=-1, poller=poller, run_until=run_until)
    loop.set_accepting = lambda is_accepting: done.append(f"accepts {is_accepting}")
    process: Any = StreamTransportProcess.__new__(StreamTransportProcess)
    process.process_context, process.loop, process.flow_table = (context, loop, FlowTable.create(0, 7))
    process.dispatcher_to_workers = WorkerDispatcher(context)
    process.enforce_bans = lambda: done.append("bans")
    process.reset_lost_connections = lambda: done.append("resets")
    process.rotate_ticket_key = lambda _: done.append("tickets")
    process.reload_certificates = process.update_cert_days_left = lambda: done.append("certificates")
    monkeypatch.setattr(ChildProcessContext, "heartbeat", lambda _: done.append(process.flow_table.owner_process_state))
    assert process.serve() == 0
    watched = {f"watches {fd}": 1 for fd in (-1, -2, -3)}
    assert Counter(done) == watched | {
        STREAMS_PROCESS_STATE_ACCEPTING: 261,
        "accepts True": 1,
        "runs 0.1": 261,
        "resets": 261,
        "bans": 130,
        "tickets": 26,
        "certificates": 27,
    }


def test_all_certificate_files_are_watched_even_with_embedded_key(config, tmp_path):
    first, second = tmp_path / "first.pem", tmp_path / "second.pem"
    first.touch(), second.touch()
    tls = TlsSettings.model_validate({"certificate": first, "more": [{"certificate": second}]})
    config = config.model_copy(update={"tls": tls})
    before = stat_tls_files(config.tls)
    os.utime(second, (1, 1))
    assert stat_tls_files(config.tls) != before
    for owner in ((1, 0), (1, 1)) if os.geteuid() == 0 else ():
        before = stat_tls_files(config.tls)
        os.chown(second, *owner)
        assert stat_tls_files(config.tls) != before, "a new owner may make the file readable"


def test_new_ban_closes_connections_as_another_ban_expires(context):
    process: Any = StreamTransportProcess.__new__(StreamTransportProcess)
    with harness() as server, server.connect(), server.connect():
        process.process_context, process.loop = context, server.loop
        for host in ("127.0.0.2", "127.0.0.1"):
            context.tables.flood_sources = FloodSourceTable.create(
                None, 64, sampling_interval_ms=1_000, max_datagrams_per_interval=5, seed=7
            )
            now_ms = int(1_000 * server.loop.now)
            context.tables.flood_sources.insert_and_ban(parse_source_key(host), now_ms + 9_000, now_ms)
            server.now += 1.5
            server.run_iterations(1)
            process.enforce_bans()
            assert bool(server.loop.connections) == (host == "127.0.0.2")


def test_worker_started_after_streams_process_receives_messages(context):
    inbox = InterProcessQueue.create(str(context.config.node.runtime_dir / inbox_file_name(5)), 65_536)
    context.tables.worker_by_call_id_shard.distribute_shards([5])
    WorkerDispatcher(context).notify_worker_of_send_failure(b"BYE")
    assert [data for *_, data in inbox.pop_batch(9)] == [UNSENT + b"BYE"]


def test_draining_workers_get_their_own_calls_and_are_woken(context):
    directory, slots, inboxes = context.config.node.runtime_dir, (5, 6), []
    for index in slots:
        inboxes.append(InterProcessQueue.create(str(directory / inbox_file_name(index)), 65_536))
        CallIdsOfDrainingWorker.create(str(directory / draining_calls_file_name(index))).add(index)
        context.tables.worker_table.init_slot(index, 2, WorkerCommand.DRAIN)
        context.inbox_eventfds[index] = os.eventfd(0)
        assert inboxes[-1].request_wakeup()
    context.tables.worker_table.increment_command_number()
    delivery, phone = WorkerDispatcher(context), parse_address(b"127.0.0.1", 5060)
    delivery.refresh_draining_workers()
    for index in slots:
        delivery.dispatch(index, FIRST_STREAM_LISTENER_ID, phone, 9, b"%d" % index)
    delivery.wake_workers()
    for index, inbox in zip(slots, inboxes, strict=True):
        assert inbox.pop_batch(9) == [(FIRST_STREAM_LISTENER_ID, phone.sockaddr, 9, b"%d" % index)]
        assert is_readable(context.inbox_eventfds[index])
        os.close(context.inbox_eventfds[index])
