"""Tests for control commands: parameters, OpenSIPS-compatible results and errors."""

from __future__ import annotations

import asyncio
import os
import re
import signal
import socket
from contextlib import ExitStack
from itertools import groupby
from mmap import mmap
from typing import Any

import orjson
import pytest

from proxy.limits import counters, measures
from proxy.limits.algorithms import ALGORITHM_CPU_FEEDBACK
from proxy.registrar.binding import Binding, decode_bindings, encode_bindings
from proxy.shm.history import HistoryEvent
from proxy.shm.shared_byte_string import SharedByteString
from proxy.shm.worker_table import WorkerCommand
from proxy.versions.hlc import version_timestamp_ms
from tests.support.workers.changed_settings import with_setting
from tests.support.workers.control_client import OPERATOR
from workers.control import process as control
from workers.control.child_processes import MAX_FORKED_PROCESSES
from workers.control.commands import CommandRegistry
from workers.control.commands.command import CommandError, CommandGroup, invoke_command
from workers.control.commands.declaration import command
from workers.control.metrics import MetricsEndpoint
from workers.control.process import JsonRpcServer
from workers.control.statistics import read_private_memory_stats
from workers.runtime.child import ChildProcessContext
from workers.runtime.log_levels import FIRST_WORKER_PROCESS_TABLE_ROW
from workers.settings.cluster import ClusterSettings
from workers.settings.file import load_config
from workers.settings.node import MetricSettings
from workers.settings.value_types import parse_endpoint
from workers.system.clocks import monotonic_ms, wall_ms
from workers.system.wakeups import ChangeLogNotifier
from workers.timekeeper.load import SystemLoadSampler

ADD = {"table_name": "location", "aor": "alice@example.com", "contact": "sip:a@192.0.2.1:5070"}
LEFT = {**ADD, "expires": 600}


@pytest.fixture
def commands(context: ChildProcessContext) -> CommandRegistry:
    return CommandRegistry(context)


def command_error(commands: CommandRegistry, name: str, params: Any) -> tuple[int, str]:
    with pytest.raises(CommandError) as caught:
        commands.call(name, params)
    return caught.value.code, str(caught.value)


def test_ul_add_makes_this_node_the_contact_origin(commands, context):
    commands.call("ul_add", LEFT)
    payload, _ = context.tables.location.read_with_cas_token(b"alice@example.com")
    assert [binding.origin_node for binding in decode_bindings(payload)] == [7]


@pytest.mark.parametrize(
    ("name", "params"), [("ul_add", LEFT), ("ul_rm_contact", ADD), ("ul_rm", ["location", "alice"])]
)
def test_binding_changed_by_command_gets_current_version(context, name, params):
    pair = {"bind": "tcp://127.0.0.1", "peers": {2: "tcp://127.0.0.2"}, "contents": ["location"]}
    context.config = context.config.model_copy(update={"cluster": ClusterSettings.model_validate(pair)})
    began_ms, phone = wall_ms(), Binding(ADD["contact"].encode())
    context.tables.location.commit(b"alice@example.com", 0, encode_bindings([phone]), 2**31, 1)
    CommandRegistry(context).call(name, params)
    stored = decode_bindings(context.tables.location.read(b"alice@example.com"))
    assert max(version_timestamp_ms(binding.replication_version) for binding in stored) >= began_ms
    is_current = [
        HistoryEvent.decode(data).at_ms >= began_ms for *_, data in context.tables.history_event_inbox.pop_batch(9)
    ]
    assert is_current == [True] * (name != "ul_add")


@pytest.mark.parametrize("host", ["192.0.2.10", "[2001:db8::1]"])
def test_default_domain_is_first_listen_address(context, host):
    node = with_setting(context.config, "node", "domains", ())
    context.config = with_setting(node, "listen", "udp", (parse_endpoint(f"{host}:5060"),))
    CommandRegistry(context).call("ul_add", {**LEFT, "aor": "alice"})
    assert context.tables.location.read(b"alice@" + host.encode())


@pytest.mark.parametrize(
    ("declared_type", "argument", "expected"),
    [
        (float, "1.5", 1.5),
        (float, 2, 2.0),
        (float | None, "0.25", 0.25),
        (float | None, None, None),
        (int, "0x10", 16),
        (int | None, "7", 7),
        (int, True, 1),
        (bool, "yes ", True),
        (bool, "N", False),
        (int | None, 0, 0),
        (str, 1.5, "1.5"),
        (str, 0, "0"),
        (str, None, ""),
        (str, {"a": None}, '{"a": null}'),
        (str | int, True, "True"),
        (str | None, "a b", "a b"),
        (list[str], "1.5, 2", ["1.5", "2"]),
        (list[str] | None, ["a", 5], ["a", "5"]),
        (list[str], 5, ["5"]),
        (list[str], None, []),
        (list[str], {"a": 5}, ["a=5"]),
    ],
)
def test_parameter_is_converted_to_declared_type(declared_type, argument, expected):
    def example(value: Any) -> Any:
        return value

    example.__annotations__["value"] = declared_type
    assert invoke_command(example, {"value": argument}) == expected


@pytest.mark.parametrize("argument", ["1,5", "nan", "inf", "", True, [1.5]])
def test_non_numeric_parameter_is_rejected(argument):
    def example(value: float) -> float:
        return value

    with pytest.raises(CommandError, match="Invalid params: value must be a number"):
        invoke_command(example, {"value": argument})


def test_the_drop_rate_is_that_of_the_strictest_pipe_in_percent(commands, context):
    for name, limit in ((b"calm", 90), (b"strict", 50)):
        context.tables.rate_limits.check_request(name, limit, ALGORITHM_CPU_FEEDBACK, monotonic_ms())
    for _ in range(2):
        SystemLoadSampler(context).update_feedback_rate_limits(0.6, monotonic_ms())
    assert commands.call("rl_list", ["calm"])["drop_rate"] == 5.0


def test_corrupt_aor_is_listed_without_contacts(commands, context):
    context.tables.location.commit(b"a@example.com", 0, b"?", 2**31, 1)
    assert commands.call("ul_show_contact", ["location", "a"])["Contacts"] == []
    (domain,) = commands.call("ul_dump", [])["Domains"]
    assert domain["AORs"] == [{"AOR": "a@example.com", "Contacts": []}]


def test_ps_shows_no_draining_calls_for_new_worker(commands, context):
    context.tables.process_table.claim_row(FIRST_WORKER_PROCESS_TABLE_ROW, 50, "udp worker 1", 1_001)
    context.tables.worker_table.init_slot(0, 2, WorkerCommand.SERVE)
    worker = commands.call("ps", [])["Processes"][-1]
    assert (worker["Generation"], "Calls" in worker) == (2, False)


def test_trace_parameters_are_limited_to_256_characters(commands):
    for size, parameter in ((256, "filter"), (257, "id")):
        assert f": {parameter} " in command_error(commands, "trace_start", ["x" * size, "page", "a=b"])[1]
    assert ": caller " in command_error(commands, "trace_start", ["x", "page", f"caller=a@{'x' * 255}"])[1]


def test_commands_fail_until_process_has_published_status(commands, context):
    assert command_error(commands, "db_status", []) == (500, "No database is in use")
    page = context.tables.cluster_status = SharedByteString.create(None, 1 << 16)
    assert command_error(commands, "clusterer_list", []) == (500, "The clusterer process is not responding")
    page.write(orjson.dumps({"at": wall_ms() + 10**9, "clusters": [{"tags": [1]}, {"tags": [2]}]}))
    assert commands.call("clusterer_list_shtags", []) == [1, 2]


def test_waiting_for_another_process_does_not_spin(context):
    polls: list[int] = []
    assert CommandGroup(context)._poll_until(lambda: polls.append(1), 0.004) is None
    assert len(polls) <= 1


def test_all_statistics_are_numbers(commands):
    statistics = commands.call("get_statistics", ["all"])
    assert set(counters.SHM_COLUMN_BY_COUNTER_NAME) < set(statistics) == set(commands.call("list_statistics", []))
    assert all(type(value) is int for value in statistics.values())
    groups = [group for group, _ in groupby(name.partition(":")[0] for name in statistics)]
    assert len(groups) == len({*groups}), "statistics are listed by group"


@pytest.mark.optimised
def test_pkmem_statistics_report_process_memory(commands):
    """The supervisor's row refers to the test process."""
    mmap(-1, 1 << 26).close()
    statistics = commands.call("get_statistics", ["pkmem:"])
    total, used, reserved, peak, free, pieces = (
        statistics[f"pkmem:0-{name}"]
        for name in (*("total_size", "used_size", "real_used_size", "max_used_size", "free_size"), "fragments")
    )
    assert 0 < used
    assert {size % 4_096 for size in (used, reserved, peak)} == {0}, "whole pages"
    assert 0 < reserved < reserved + (1 << 25) < peak <= total
    assert reserved + free == total
    assert pieces == 0
    assert commands.call("get_statistics", ["0-total_size"]) == {"pkmem:0-total_size": total}
    assert statistics.keys() < commands.call("get_statistics", ["all"]).keys()


def test_exited_process_reports_no_memory():
    """Its PID is still listed, and a scrape at that moment must return the other metrics."""
    pid = os.fork()
    if not pid:
        os._exit(0)
    os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
    assert read_private_memory_stats(pid) == {}
    os.waitpid(pid, 0)
    assert read_private_memory_stats(pid) == {}


def test_slow_messages_is_derived_from_latency_histogram(commands, context):
    row = context.tables.process_table.counters(3)
    for kind, step, count in ((0, 9, 1), (0, 10, 2), (4, 13, 4)):  # up to 0.1 s, 0.25 s, beyond 1 s
        row.add(measures.BASE_COLUMN_OF_PROCESSING_TIMES + kind * measures.SHM_COLUMNS_PER_HISTOGRAM + step, count)
    assert commands.call("get_statistics", ["slow_messages"]) == {"core:slow_messages": 6}
    assert commands.call("list_statistics", ["slow_messages"]) == {"core:slow_messages": "incremental"}


def test_every_command_has_help(commands):
    every = commands.call("help", [])
    assert set(every) == set(commands._commands)
    for name in commands.call("which", []):
        assert commands.call("help", [name])["Help"] in every.values()
    assert all(text.endswith(".") for text in every.values())


def test_every_statistic_has_a_description(commands):
    meanings = commands.call("help", ["statistics"])
    assert all(text[-1:] in {".", "?"} and "\n" not in text for text in meanings.values())
    counted = {name for name in commands.call("list_statistics", []) if name[:6] != "pkmem:"}
    assert counted <= set(meanings)


OPENSIPS_4_NAMES = """
b2b_logic:bridge clusterer:list dialog:end_dlg dialplan:translate dispatcher:set_state domain:reload
drouting:gw_status load_balancer:resize pike:list ratelimit:dump_pipe rtpengine:show
tracer:start uac_registrant:list usrloc:show_contact core:help core:log_level core:ps core:uptime
core:version core:which dialog:list_all_profiles dialog:profile_end_dlgs dialog:profile_get_size
tracer:trace dialog:profile_get_values dialog:profile_list_dlgs permissions:address_dump
permissions:subnet_dump permissions:address_reload db_virtual:get db_virtual:set statistics:get
statistics:list statistics:reset status_report:get status_report:identifiers status_report:reports
status_report:status
"""


def test_opensips_4_command_names_are_supported(commands):
    names = commands.call("which", [])
    assert (set(OPENSIPS_4_NAMES.split()) <= set(names), names) == (True, sorted(names))


def test_log_level_applies_to_processes_started_later(commands, context):
    commands.call("log_level", ["debug"])
    assert context.log_levels.get_level(9) == 4


def test_command_stops_waiting_when_server_shuts_down(context, monkeypatch):
    monkeypatch.setattr(ChildProcessContext, "heartbeat", lambda _: context.tables.worker_table.set_stopping())
    polls: list[int] = []
    assert CommandGroup(context)._poll_until(lambda: polls.append(1), 60.0) is None
    assert polls == [1]


REQUEST = {"jsonrpc": "2.0", "id": 1, "method": "which"}


def handle_line(endpoint: JsonRpcServer, line: bytes) -> bytes:
    return bytes(asyncio.run(endpoint.handle_request_line(line, OPERATOR)))


@pytest.mark.parametrize(
    ("line", "code"),
    [
        (b"{", -32_700),
        (b"[]", -32_600),
        (b"3", -32_600),
        (b'{"id": 1, "method": "which"}', -32_600),
        (orjson.dumps([REQUEST] * 101), -32_600),
        (orjson.dumps({**REQUEST, "jsonrpc": "1.0"}), -32_600),
        *((orjson.dumps({**REQUEST, name: 3}), -32_600) for name in ("params", "method")),
        (orjson.dumps({**REQUEST, "id": [1]}), -32_600),
        (orjson.dumps({**REQUEST, "method": "nope"}), -32_601),
        (orjson.dumps({**REQUEST, "method": "auth_show"}), -32_602),
    ],
)
def test_json_rpc_errors(context, line, code):
    response = handle_line(JsonRpcServer(context), line)
    assert response.endswith(b"\n")
    error = orjson.loads(response)["error"]
    assert error["code"] == code
    assert ("`help` lists" in error.get("data", "")) == (code in (-32_601, -32_602))


def test_json_rpc_single_and_batch_requests(context):
    endpoint = JsonRpcServer(context)
    response = orjson.loads(handle_line(endpoint, orjson.dumps(REQUEST)))
    assert (response["jsonrpc"], response["id"]) == ("2.0", 1)
    assert "ul_dump" in response["result"]
    assert orjson.loads(handle_line(endpoint, orjson.dumps({**REQUEST, "id": None})))["result"]
    largest_batch = handle_line(endpoint, orjson.dumps([REQUEST] * control.MAX_BATCH_REQUESTS))
    assert (len(orjson.loads(largest_batch)), largest_batch.count(b"\n")) == (control.MAX_BATCH_REQUESTS, 1)
    assert handle_line(endpoint, b"\n") == b""
    for shape in (b"%b", b"[%b]"):
        for name in (b"which", b"ul_dump"):  # ul_dump runs in a forked process
            notification = b'{"jsonrpc":"2.0","method":"%b"}' % name
            assert handle_line(endpoint, shape % notification) == b""
    batch = handle_line(endpoint, orjson.dumps([REQUEST, 3, {"jsonrpc": "2.0", "method": "which"}]))
    assert [("result" in load, load["id"]) for load in orjson.loads(batch)] == [(True, 1), (False, None)]


def test_after_a_reload_commands_know_the_new_domains(context):
    endpoint, params = JsonRpcServer(context), ["location", "alice@new.example"]
    endpoint.commands.call("ul_add", LEFT)
    assert command_error(endpoint.commands, "ul_show_contact", params) == (404, "AOR not found")
    context.config = with_setting(context.config, "node", "domains", ("example.com", "new.example"))
    context.config = with_setting(context.config, "auth", "use_domain", False)
    context.reload_prepare_callback(context)()
    result = endpoint.commands.call("ul_show_contact", params)
    assert result["AOR"] == "alice@example.com", "without use_domain, all domains are equivalent"


def test_command_wakes_change_ring_readers(context):
    reader, changes = os.eventfd(0, os.EFD_NONBLOCK), context.tables.change_ring
    context.waker_for_table_change_readers = ChangeLogNotifier(changes, [reader])
    assert changes.request_reader_wakeup(0, changes.head_position)
    handle_line(JsonRpcServer(context), orjson.dumps({**REQUEST, "method": "ul_add", "params": LEFT}))
    assert os.eventfd_read(reader) == 1
    os.close(reader)


def test_oversized_batch_response_is_an_error(context, monkeypatch):
    monkeypatch.setattr(control, "MAX_RESPONSE_BYTES", 1_000)
    response = orjson.loads(handle_line(JsonRpcServer(context), orjson.dumps([3] * 20)))
    assert response["error"]["message"] == "Response too long: send the requests separately"


def test_exception_in_command_returns_json_rpc_error(context, lines):
    endpoint = JsonRpcServer(context)
    endpoint.commands._commands["ps"] = command(changes=False, is_fast=True)(lambda: 1 / 0)
    response = orjson.loads(handle_line(endpoint, b'{"jsonrpc":"2.0","id":"x","method":"ps"}'))
    assert response["error"]["code"] == -32_603
    assert response["id"] == "x"
    assert re.search("command failed method=ps error=.*ZeroDivisionError", lines[-1])
    endpoint.commands._commands["ps"] = command(changes=False, is_fast=True)(
        lambda: load_config(context.config.path.parent / "none")
    )
    response = orjson.loads(handle_line(endpoint, rpc_request("ps", 7)))
    assert (response["id"], response["error"]["code"]) == (7, 500)
    assert context.tables.process_table.counter_total(counters.LOCATION_TABLE_FULL_ERRORS) == 0


def rpc_request(name: str, number: int) -> bytes:
    return orjson.dumps({"jsonrpc": "2.0", "method": name, "id": number})


def test_commands_that_scan_tables_run_in_a_fork(commands):
    """The quick commands are polled by scripts and load balancers and read at most one record."""
    inline = {name for name in commands._commands if commands.can_run_without_subprocess(name)}
    assert {"version", "uptime", "get_statistics", "ul_show_contact"} <= inline
    for name in commands._commands.keys() & inline:
        assert not re.search("dump|find|history|reload|sync$|gateway|dlg_|profile|phone", name), name
    assert not commands.can_run_without_subprocess("nope")


def test_slow_command_does_not_block_others(context, monkeypatch):
    forks, fork = [], os.fork
    monkeypatch.setattr(os, "fork", lambda: forks.append(1) or fork())
    endpoint = JsonRpcServer(context)
    read, write = os.pipe()

    def wait() -> str:
        context.heartbeat()  # must do nothing in a fork: the parent sends the heartbeat
        return os.read(read, 10).decode()

    endpoint.commands._commands["wait"] = command(changes=False)(wait)
    beaten = context.tables.process_table.read_row(context.process_table_row).last_heartbeat_at

    async def scenario() -> None:
        waits = [
            asyncio.create_task(endpoint.handle_request_line(rpc_request("wait", n), OPERATOR))
            for n in range(MAX_FORKED_PROCESSES + 1)
        ]
        assert b"ul_dump" in await endpoint.handle_request_line(rpc_request("which", 1), OPERATOR)
        assert not any(task.done() for task in waits)
        await asyncio.sleep(0)
        assert len(forks) == MAX_FORKED_PROCESSES, "the last command waits for a free fork"
        while waits:
            os.write(write, b"at last")
            await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
            waits = [each for each in waits if not each.done()]
        assert waits == []

    asyncio.run(scenario())
    assert context.tables.process_table.read_row(context.process_table_row).last_heartbeat_at == beaten
    for fd in (read, write):
        os.close(fd)


def test_killed_fork_returns_internal_error(context):
    endpoint = JsonRpcServer(context)
    endpoint.commands._commands["die"] = command(changes=False)(lambda: os.kill(os.getpid(), signal.SIGKILL))
    response = orjson.loads(handle_line(endpoint, rpc_request("die", 1)))
    assert (response["id"], response["error"]["code"]) == (1, -32_603)
    response = orjson.loads(handle_line(endpoint, b"[%b]" % rpc_request("die", 1)))
    assert (response["id"], response["error"]["message"]) == (
        None,
        "Internal error: the process that ran the command crashed",
    )


def test_fork_is_killed_if_pidfd_open_fails(context, monkeypatch):
    endpoint, pids = JsonRpcServer(context), []
    monkeypatch.setattr("workers.control.child_processes.open_pidfd", lambda pid: pids.append(pid) or os.dup(-1))
    assert orjson.loads(handle_line(endpoint, rpc_request("ul_dump", 1)))["error"]["code"] == -32_603
    with pytest.raises(ChildProcessError):
        os.waitpid(pids[0], os.WNOHANG)


def test_fork_runs_niced_and_leaks_nothing(context, lines, monkeypatch):
    endpoint, descriptors = JsonRpcServer(context), os.listdir("/proc/self/fd")
    endpoint.commands._commands["who"] = command(changes=False)(lambda: [os.getpid(), os.nice(0)])
    endpoint.commands._commands["hang"] = command(changes=False)(lambda: signal.pause())
    pid, niceness = orjson.loads(handle_line(endpoint, rpc_request("who", 1)))["result"]
    assert niceness == min(19, os.nice(0) + 5)
    with pytest.raises(ChildProcessError):
        os.waitpid(pid, os.WNOHANG)
    endpoint.commands._commands["pid"] = command(changes=False, is_fast=True)(lambda: os.getpid())
    requests = (rpc_request("pid", 1), rpc_request("pid", 1) + b" " * 4_096, b"[%b]" % rpc_request("pid", 1))
    is_inline = [b":%d," % os.getpid() in handle_line(endpoint, line) for line in requests]
    assert is_inline == [True, False, False], "a long or batched request is handled in a fork"
    monkeypatch.setattr(type(endpoint.child_process_runner).run_in_child_process, "__defaults__", (0.0,))
    error = orjson.loads(handle_line(endpoint, rpc_request("hang", 1) + b" " * 80 + b"\t"))["error"]
    assert error["message"] == "Internal error: timed out"
    assert re.search("command failed asked=.*hang.* error=.*timed out", lines[-1])
    assert " " * 80 not in lines[-1]
    monkeypatch.setattr(endpoint, "_execute_line", lambda *_: signal.pause())
    assert orjson.loads(handle_line(endpoint, b"{" * 5_000))["id"] is None
    assert {*os.listdir("/proc/self/fd")} <= {*descriptors}


def test_pending_command_is_answered_during_shutdown(context, monkeypatch):
    path = context.config.node.runtime_dir / "control.sock"
    path.touch()  # stale socket of a killed process
    context.stop_fd, context.supervisor_liveness_fd, mask = (os.eventfd(0), os.eventfd(0), os.umask(0o22))

    def beat(_: ChildProcessContext) -> None:
        assert (path.stat().st_mode & 0o777, os.umask(mask)) == (0o660, 0o22)
        client.connect(str(path))
        client.sendall(rpc_request("ul_dump", 5))
        os.eventfd_write(context.supervisor_liveness_fd, 1)
        monkeypatch.setattr(ChildProcessContext, "heartbeat", lambda _: None)

    monkeypatch.setattr(ChildProcessContext, "heartbeat", beat)
    monkeypatch.setattr(control, "SHUTDOWN_GRACE_S", 60.0)
    with socket.socket(socket.AF_UNIX) as client:
        descriptors = {*os.listdir("/proc/self/fd")}
        assert control.run(context) == 0
        assert {*os.listdir("/proc/self/fd")} <= descriptors
        assert orjson.loads(client.recv(999, socket.MSG_DONTWAIT))["id"] == 5
    assert not path.exists()
    os.close(context.stop_fd), os.close(context.supervisor_liveness_fd)


def test_wakeup_triggers_heartbeat_and_last_http_requests_complete(context, monkeypatch):
    command = rpc_request("ul_dump", 5)
    post = b"POST /mi HTTP/1.0\r\nContent-Length: %d\r\n\r\n%b" % (len(command), command)
    with ExitStack() as stack:
        listeners, clients = {}, []
        for port, request in ((9090, b"GET /health HTTP/1.0\r\n\r\n"), (8888, post)):
            listeners[port] = listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
            listener.setblocking(False)
            clients.append(stack.enter_context(socket.create_connection(listener.getsockname())))
            clients[-1].sendall(request)
        monkeypatch.setattr("workers.control.web.endpoint._open_listener", lambda at: listeners[at.port])
        context.config = with_setting(context.config, "metrics", "listen", parse_endpoint("127.0.0.1:9090"))
        context.config = with_setting(context.config, "control", "http", parse_endpoint("127.0.0.1:8888"))
        context.stop_fd, context.supervisor_liveness_fd = os.eventfd(0), os.eventfd(0)
        wakeups = [context.stop_fd, context.wakeup_fd]  # signalled on the second and the first heartbeat
        monkeypatch.setattr(ChildProcessContext, "heartbeat", lambda _: os.eventfd_write(wakeups.pop(), 1))
        monkeypatch.setattr(ChildProcessContext, "max_idle_between_heartbeats_s", 3_600.0)
        monkeypatch.setattr(control, "SHUTDOWN_GRACE_S", 60.0)
        assert control.run(context) == 0
        assert [each.fileno() for each in listeners.values()] == [-1, -1]
        assert [client.recv(12) for client in clients] == [b"HTTP/1.0 503", b"HTTP/1.0 200"]
    os.close(context.stop_fd), os.close(context.supervisor_liveness_fd)


def test_full_table_is_reported_and_counted(context):
    commands, endpoint = CommandRegistry(context), JsonRpcServer(context)
    for number in range(context.tables.location.capacity):
        commands.call("ul_add", {**ADD, "aor": f"u{number}@example.com", "expires": 600})
    request = {"jsonrpc": "2.0", "id": 1, "method": "ul_add", "params": {**ADD, "expires": 600}}
    response = orjson.loads(handle_line(endpoint, orjson.dumps(request)))
    assert "holds its 1000 records" in response["error"]["message"]
    assert context.tables.process_table.counter_total(counters.LOCATION_TABLE_FULL_ERRORS) == 1


@pytest.mark.parametrize(
    ("params", "expected"),
    [
        (["a"], ("a", 5, [])),
        (["a", "count=7"], ("a", 7, [])),
        (["a", "words=x=y", "count=7"], ("a", 7, ["x=y"])),
        (["a", 7, ["x", "y"]], ("a", 7, ["x", "y"])),  # a JSON list, as programs send it
        (["a", "7", "who=x"], ("a", 7, ["who=x"])),  # `who` is not a parameter name
        (["a", "7", "about=y"], ("a", 7, ["about=y"])),  # `about` already has a value
    ],
)
def test_trailing_parameters_may_be_given_by_name(params, expected):
    def example(about: str, count: int = 5, words: list[str] | None = None) -> tuple[Any, ...]:
        return about, count, words or []

    assert invoke_command(example, params) == expected


def test_reset_statistics_keeps_gauges(commands, context):
    row = context.tables.process_table.counters(3)
    row.set(counters.WORKER_LOAD_PERCENT, 7)
    row.add(counters.LOCATION_TABLE_FULL_ERRORS, 5)
    assert commands.call("reset_statistics", ["all"]) == "OK"
    slots = context.tables.process_table
    assert (
        slots.counter_total(counters.WORKER_LOAD_PERCENT),
        slots.counter_total(counters.LOCATION_TABLE_FULL_ERRORS),
    ) == (7, 0)


def test_metrics_endpoint_failure_ends_control_process(context, monkeypatch):
    async def fail(_endpoint: object) -> None:
        # if the failure is missed, exit cleanly instead of hanging
        os.eventfd_write(context.stop_fd, 1)
        raise MemoryError

    monkeypatch.setattr(MetricsEndpoint, "serve", fail)
    context.stop_fd, context.supervisor_liveness_fd = os.eventfd(0), os.eventfd(0)
    metrics = MetricSettings.model_validate({"listen": "127.0.0.1:9090"})
    context.config = context.config.model_copy(update={"metrics": metrics})
    with pytest.raises(MemoryError):
        control.run(context)
    os.close(context.stop_fd), os.close(context.supervisor_liveness_fd)
