"""New workers replace old ones under load, without any visible effect."""

from __future__ import annotations

import os
import signal
import socket
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from loadtests.machine.ports import find_free_port
from loadtests.nodes.servers import DOMAIN
from proxy.shm.arena import Arena
from proxy.shm.worker_table import WorkerCommand, WorkerTable
from tests.process.exchange import CALLS, CallDriver
from tests.process.sip_phone import OptionsPhone
from tests.support.servers.process_harness import SETTINGS, WAIT_TIMEOUT_S, Server, ServerFactory, wait_for

# The real worker requires the compiled modules.
pytestmark = pytest.mark.compiled


@pytest.fixture
def exchange(make_server: ServerFactory) -> Iterator[CallDriver]:
    settings = SETTINGS.replace("[node]", f'[node]\ndomains = ["{DOMAIN}"]')
    server = make_server(settings, "sip").start()
    with ExitStack() as stack:
        yield CallDriver(server, stack)


def edit(server: Server, old: str, new: str) -> None:
    server.config_path.write_text(server.config_path.read_text().replace(old, new))


def add_worker(server: Server) -> None:
    server.signal(signal.SIGTTIN)


def remove_worker(server: Server) -> None:
    server.signal(signal.SIGTTOU)


def one_by_reload(server: Server) -> None:
    edit(server, "udp = 3", "udp = 1")
    server.signal(signal.SIGHUP)


@pytest.mark.parametrize(("change", "count"), [(add_worker, 4), (remove_worker, 2), (one_by_reload, 1)])
def test_ringing_calls_are_completed_by_old_workers(exchange, change, count):
    exchange.ring()
    change(exchange.server)
    exchange.generation(2)
    rows = exchange.server.ctl("ps")["Processes"]
    assert sum(row.get("Generation") == 2 for row in rows) == count
    # only draining workers have this column, and they fill it after the hand-over
    wait_for(lambda: sum(row.get("Calls", 0) for row in exchange.server.ctl("ps")["Processes"]) >= CALLS)
    exchange.finish()
    exchange.ring(3)  # new calls go to the new workers
    exchange.finish()
    # The transactions survived: no response had to be forwarded statelessly.
    assert exchange.statistic("stateless_responses") == 0
    assert exchange.server.stop() == 0


def test_requests_during_handover_need_no_retransmission(exchange):
    server = exchange.server
    exchange.ring(4)
    with OptionsPhone(server) as phone:
        for number, change in enumerate(
            (add_worker, remove_worker, remove_worker, add_worker, add_worker, remove_worker)
        ):
            change(server)
            rounds = 0
            while f"workers serving generation={number + 2} " not in server.log:
                rounds += 1
                sent = {f"g{number}-{rounds}-{index}" for index in range(50)}
                for call_id in sent:
                    phone.send_options("any", call_id)
                assert phone.are_answered(sent, WAIT_TIMEOUT_S), server.ctl("get_statistics", "all")
            exchange.ring(1)
    exchange.finish()
    assert exchange.statistic("stateless_responses") == 0


@pytest.mark.parametrize("change", [add_worker, remove_worker])
def test_new_workers_handle_requests_left_unread_by_old_ones(exchange, change):
    """No loss is tolerated here, not even one that the server counts."""
    server = exchange.server
    for pid in server.workers():
        os.kill(pid, signal.SIGSTOP)
    with ExitStack() as stack:
        # enough to reach every socket
        phones = [stack.enter_context(OptionsPhone(server)) for _ in range(20)]
        for number, phone in enumerate(phones):
            phone.send_options("any", f"u{number}")
        change(server)
        exchange.generation(2)
        for number, phone in enumerate(phones):
            assert phone.receive_final_response().get("call-id") == f"u{number}"


def test_reload_moves_to_new_listen_address(exchange):
    server, other = exchange.server, find_free_port()
    exchange.ring(4)
    edit(server, f"127.0.0.1:{server.port}", f"127.0.0.1:{other}")
    server.signal(signal.SIGHUP)
    exchange.generation(2)
    # New requests are accepted only on the new address.
    exchange.alice.send(exchange.alice.build_request("OPTIONS"))
    assert exchange.alice.expect(503).get("Retry-After")
    exchange.alice.send(exchange.alice.build_request("OPTIONS"), ("127.0.0.1", other))
    exchange.alice.expect(200)
    exchange.finish()
    assert exchange.statistic("refused_stopping") == 1
    wait_for(lambda: " reloaded " in server.log)
    edit(server, f"127.0.0.1:{other}", "192.0.2.1:0")
    server.signal(signal.SIGHUP)
    wait_for(lambda: "reload refused" in server.log)
    assert server.log.count(" reloaded ") == 1


def test_reload_is_rejected_if_address_is_in_use(exchange):
    server = exchange.server
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as occupying_socket:
        occupying_socket.bind(("127.0.0.1", 0))
        port = occupying_socket.getsockname()[1]
        edit(server, f':{server.port}"', f':{server.port}", "127.0.0.1:{port}"')
        server.signal(signal.SIGHUP)
        wait_for(lambda: "is already in use by another program" in server.log)
    exchange.ring(2)
    exchange.finish()
    assert "workers starting" not in server.log


def test_sigterm_finishes_call_setup_and_serves_new_calls(exchange):
    """The server allows only three seconds, so slow checks are in other tests."""
    server = exchange.server
    exchange.ring(1)
    server.signal(signal.SIGTERM)
    wait_for_worker_command(server, WorkerCommand.REJECT_NEW_REQUESTS)
    exchange.ring(1)
    exchange.finish()
    assert server.wait() == 0
    assert "stopped clean=True" in server.log


def wait_for_worker_command(server: Server, *commands: WorkerCommand) -> None:
    """Wait until every worker has seen one of these commands, at its next heartbeat."""
    worker_table = WorkerTable(Arena.open_shared(str(server.runtime_dir / "workers.table")))

    def has_command(index: int) -> bool:
        return (
            worker_table.get_supervisor_command(index) in commands
            and worker_table.last_acknowledged_command_number(index) == worker_table.latest_command_number
        )

    wait_for(lambda: all(map(has_command, worker_table.active_slots())))
    worker_table.arena.close()


def test_calls_of_killed_old_worker_continue_statelessly(exchange):
    server = exchange.server
    exchange.ring()
    add_worker(server)
    exchange.generation(2)
    for row in server.ctl("ps")["Processes"]:
        if row.get("Generation") == 1:
            os.kill(row["PID"], signal.SIGKILL)
    wait_for(lambda: "old workers exited generation=1" in server.log)
    wait_for_worker_command(server, WorkerCommand.SERVE)
    exchange.finish()
    assert exchange.statistic("stateless_responses") == CALLS


def test_reload_waits_for_running_handover(exchange):
    server = exchange.server
    server.signal(signal.SIGTTIN)
    wait_for(lambda: "workers starting" in server.log)
    server.signal(signal.SIGHUP)
    exchange.generation(2)
    exchange.generation(3)  # the reload restores the configured number of workers
    wait_for(lambda: " reloaded edition=2" in server.log)
    exchange.ring(2)
    exchange.finish()
