"""A benchmark that counts the CPU instructions of whole calls; instructions.py runs it. It sets up
a SIP worker and the timekeeper, the process that writes CDRs and call history.

A call is counted from its first INVITE until its CDR and history entry are written. The test itself
responds to the worker's database queries, HTTP lookups and rtpengine commands.
"""

from __future__ import annotations

import json
import os
import re
import select
from hashlib import md5
from pathlib import Path
from typing import Any, Final, NamedTuple

from loadtests.nodes import worker_benchmark
from loadtests.nodes.servers import DOMAIN, PASSWORD
from loadtests.nodes.setups import service_data, settings
from loadtests.nodes.setups.settings import PBX_ADDRESSES, SUBSCRIBER_NUMBER_PREFIX
from loadtests.nodes.tutorial import tutorial_policy
from loadtests.nodes.worker_benchmark import SDP, ValgrindInstructionCounter, WorkerBenchmark
from proxy.dialog.billing.clock_steps import SteadyClock
from proxy.features.auth.directory_records import STATE_KEY, USER_RECORD
from proxy.features.lookups.http_lookup import HttpLookupRequest, encode_http_result
from proxy.features.lookups.typed_columns import encode_sql_value_with_type
from proxy.features.media.bencode import bencode_dumps, bencode_loads
from proxy.shm.changes import MAX_RING_READERS
from proxy.sip.address import Address
from proxy.sip.message import parse
from proxy.storage import queries
from sipherd.testing.policy_kit import credentials
from workers.policy.policy_script import compile_script
from workers.runtime.child import ChildProcessContext
from workers.runtime.internal_messages import InternalMessage, send_internal_message
from workers.runtime.log_levels import SharedLogLevels
from workers.runtime.logs import Log, LoggerSettings
from workers.runtime.mailbox import IpcMailbox
from workers.runtime.revision import ConfigReloadCoordinator
from workers.runtime.user_directory import open_directory_records
from workers.settings.file import load_config
from workers.storage.directory_writes import try_write_record
from workers.tables.runtime_dir import prepare_runtime_dir
from workers.tables.shared_files import open_shared_tables
from workers.tables.users import reserve_disk_space
from workers.timekeeper.dialogs import DialogMaintenance
from workers.timekeeper.history import EventHistoryWriter
from workers.tracer.process import Tracer
from workers.udp import event_loop, process

# a small table, because a real server scans it once for thousands of calls
DIALOG_CAPACITY: Final = 256
_AUTH_SETTINGS: Final = "cache_ttl = 86_400\nstale_seconds = 86_400\n"  # outlasts all waves
_UNUSED_CARRIER_ADDRESS: Final = "127.0.9.251:5060"  # for calls to phones
_WORKER_ROW_IN_PROCESS_TABLE, _TIMEKEEPER_ROW_IN_PROCESS_TABLE = 1, 2  # in the process table


class BenchmarkedCallType(NamedTuple):
    """A type of call for the instruction count benchmark: the dialled prefix, the server
    configuration and additional policy code.
    """

    dialled_prefix: str
    server_config_name: str = "provider"  # or "service", "trunk", or a source of lookup.py: "sql" or "http"
    policy_statement: str = ""  # added to the basic provider policy
    is_busy: bool = False  # the callee rejects the call, and the tracer's work is counted too

    @property
    def has_users(self) -> bool:
        """True if the callers authenticate by digest."""
        return self.server_config_name in ("provider", "service")


CALL_SCENARIOS_BY_BENCHMARK_NAME: Final = {
    "provider-phone": BenchmarkedCallType(SUBSCRIBER_NUMBER_PREFIX),
    "provider-carrier": BenchmarkedCallType("+4989123"),
    "provider-hidden": BenchmarkedCallType("+4989123", policy_statement="request.hide_topology()"),
    "media": BenchmarkedCallType("+4989123", policy_statement="request.anchor_media()"),
    "service-phone": BenchmarkedCallType(SUBSCRIBER_NUMBER_PREFIX, "service"),
    "service-carrier": BenchmarkedCallType("089123", "service"),
    "service-busy": BenchmarkedCallType("089123", "service", is_busy=True),
    "trunk": BenchmarkedCallType("089123", "trunk"),
    "sql": BenchmarkedCallType("089123", "sql"),
    "http": BenchmarkedCallType("089123", "http"),
}


class NodeBenchmark(WorkerBenchmark):
    """An instruction count benchmark for whole calls. It runs a fully configured worker and the
    timekeeper process, which writes CDRs and history.
    """

    server_phone_and_callee_ips = ("127.0.0.1", "127.0.0.1", "127.0.0.2")  # a gateway is recognized by its IP address

    def create_worker_event_loop(self, directory: Path, operation: str) -> event_loop.WorkerEventLoop:
        """Create a fully configured worker and return its event loop. Also create the timekeeper
        components that write CDRs and call history. `operation` names the benchmarked type of call.
        """
        self.kind, self.relay = (CALL_SCENARIOS_BY_BENCHMARK_NAME[operation], worker_benchmark.open_socket("127.0.0.1"))
        self.lookups = IpcMailbox.open(1 << 16)
        self.cdr_file = directory / "cdr.jsonl"
        config = load_config(self._write_config(directory, has_media=operation == "media"))
        prepare_runtime_dir(config.node.runtime_dir)
        log_levels = SharedLogLevels("warning")
        log = Log(LoggerSettings("counted", 0, False), log_levels, lambda line: bool(os.write(2, line)))
        tables = open_shared_tables(config, log)
        # otherwise the fake clocks would look like a step of the real clock
        if tables.dialogs is not None:
            SteadyClock(tables.dialogs).start(worker_benchmark.START_UNIX_TIME_MS, 0)
        wakeup_fd = os.eventfd(0, os.EFD_NONBLOCK)
        common_fields = {
            **dict.fromkeys(("stream_tables", "clusterer_mailbox")),
            "lookups_mailbox": self.lookups,
            **dict.fromkeys(("stop_fd", "supervisor_liveness_fd", "wakeup_fd"), wakeup_fd),
            "config": config,
            "tables": tables,
            "log": log,
            "log_levels": log_levels,
            "index": 0,
            "is_first_process_of_role": True,
            "listener_ids_by_draining_worker": {},
            "predecessor_last_heartbeat_at": 1.0,
            "inbox_eventfds": [wakeup_fd] * len(tables.inboxes),
            "eventfds_of_change_readers": [wakeup_fd] * MAX_RING_READERS,
            "sockets": [[self.server_socket.fileno()]],
            "listeners": [Address.parse(b"127.0.0.1", self.server_socket.getsockname()[1])],
            "secret": bytes(32),
            "config_reload_state": ConfigReloadCoordinator(),
            "policy_bytecode": compile_script(config.routing.script),
        }
        self.process_context = ChildProcessContext(
            lambda: None, process_table_row=_WORKER_ROW_IN_PROCESS_TABLE, **common_fields
        )
        self.udp = process.UdpWorker(self.process_context)
        timekeeper = ChildProcessContext(
            lambda: None, process_table_row=_TIMEKEEPER_ROW_IN_PROCESS_TABLE, **common_fields
        )
        self.history = EventHistoryWriter(timekeeper)
        self.dialogs = DialogMaintenance(timekeeper, self.history)
        self.tracer = Tracer(timekeeper) if self.kind.is_busy else None
        self.udp.loop.sockets_being_read = self.udp.loop.sockets
        return self.udp.loop

    def _write_config(self, directory: Path, has_media: bool) -> Path:
        if self.kind.has_users:
            policy = settings.example_provider_policy_source(self.kind.policy_statement)
            carrier = (
                _UNUSED_CARRIER_ADDRESS
                if self.kind.dialled_prefix == SUBSCRIBER_NUMBER_PREFIX
                else self.callee_hostport
            )
            sections = settings.build_provider_benchmark_toml(carrier, DIALOG_CAPACITY, _AUTH_SETTINGS)
            if self.kind.server_config_name == "service":
                policy, sections = tutorial_policy(), settings.add_service(sections, DIALOG_CAPACITY)
        elif self.kind.server_config_name == "trunk":
            policy, sections = (settings.trunk_policy(), settings.trunk_settings(self.callee_hostport, DIALOG_CAPACITY))
        else:
            policy, sections = (
                settings.build_gateway_lookup_policy(self.kind.server_config_name, "127.0.0.1", self.callee_hostport),
                "",
            )
        if has_media:
            sections += '[media]\nrtpengine = ["{}:{}"]\n'.format(*self.relay.getsockname())
        (directory / "routing.py").write_text(policy)
        path = directory / "sipherd.toml"
        path.write_text(
            '[node]\ndomains = ["example.com", "example.net"]\nruntime_dir = "var"\n'
            f'[listen]\nudp = ["{self.server_hostport}"]\n[workers]\n'
            'udp = 1\n[routing]\nscript = "routing.py"\n'
            f"[registrar]\nmax_expires = {worker_benchmark.REGISTER_EXPIRES_S}\n"
            "[location]\ncapacity = 1_000\n"
            f'[storage]\nurls = ["sqlite:///{directory}/unused.db"]\n{sections}'
        )
        return path

    def set_up_before_first_call(self) -> None:
        """Run the worker until it has loaded its start-up data from the database. If the benchmark
        calls subscribers, also register their phones.
        """
        for _ in range(10):  # the lists are queried, published and applied in steps
            self.exchange_datagrams([], self.phone_socket)
            self.advance_clocks(1.0)
        if self.kind.server_config_name == "service":
            self._fill_directory()
        # From here on, these would run once per wave instead of once per thousands of calls.
        self.worker_event_loop.once_per_second_tasks.clear()
        self.worker_event_loop.timeout_check_callbacks.clear()
        if self.kind.dialled_prefix == SUBSCRIBER_NUMBER_PREFIX:
            self.register_phones(self.callee_hostport)

    def _fill_directory(self) -> None:
        """Store the callers and callees as the storage process would. One in five has changed some settings."""
        records = open_directory_records(self.process_context)
        assert records is not None
        reserve_disk_space(records.table)
        users = [f"{SUBSCRIBER_NUMBER_PREFIX}{i}" for i in range(2 * self.batch_size)]
        stored = {user: json.dumps(values) for user, values in service_data.choose_settings(users).items()}
        for user in users:
            key = records.build_key(USER_RECORD, user, DOMAIN)
            try_write_record(records.table, key, {DOMAIN: stored.get(user, "")})
        try_write_record(records.table, STATE_KEY, (self.udp.worker_context.wall, True, records.use_domain))

    def register_phones(self, contact_hostport: str) -> None:
        """Register a batch of phones from the callee's socket, with this address in their Contact."""
        users = [f"{SUBSCRIBER_NUMBER_PREFIX}{i}" for i in range(self.batch_size)]
        challenges = self.exchange_datagrams(
            [self._register(u, contact_hostport, 1) for u in users], self.callee_socket
        )[1]
        authenticated = []
        for challenge in challenges:
            user = re.findall(r"c17f3-([^@]+)", challenge)[0]
            line = credentials(parse(challenge.encode()), "REGISTER", "sip:example.com", user, PASSWORD)
            authenticated.append(self._register(user, contact_hostport, 2, line + "\r\n"))
        self.exchange_datagrams(authenticated, self.callee_socket)

    def _register(self, user: str, contact_hostport: str, cseq: int, authorization: str = "") -> str:
        contact = f"Contact: <sip:{user}@{contact_hostport}>;expires={worker_benchmark.REGISTER_EXPIRES_S}\r\n"
        return self.build_request(
            *("REGISTER", "sip:example.com", user, f"<sip:{user}@example.com>"),
            cseq=cseq,
            user=user,
            headers=contact + authorization,
        ).replace(self.caller_hostport, self.callee_hostport)

    def send_invites(self, batch_number: int) -> list[str]:
        """Send a batch of INVITEs, respond to digest challenges, and return what the callee receives."""
        invites = [self._build_invite(f"{batch_number}.{i}", 1) for i in range(self.batch_size)]
        challenges, received = self.exchange_datagrams(invites, self.phone_socket)
        if not self.kind.has_users:
            return received
        retries = []
        for challenge in challenges:
            call = re.findall("c17f3-([^@]+)", challenge)[0]
            uri, user = self._request_uri_and_caller(call)
            to = worker_benchmark.header_value(challenge, "To")
            ack = self.build_request("ACK", uri, call, to, user=user)
            line = credentials(parse(challenge.encode()), "INVITE", uri, user, PASSWORD)
            retries += [ack.replace("z9hG4bKA", "z9hG4bKI"), self._build_invite(call, 2, line + "\r\n")]
        return self.exchange_datagrams(retries, self.phone_socket)[1]

    def run_call_batch(self, batch_number: int) -> list[str]:
        """Run a batch of calls until all their state has expired, and return the last response to each."""
        if self.tracer is None:
            return super().run_call_batch(batch_number)
        busy = [
            worker_benchmark.build_response(x, "486 Busy Here", ";tag=uas") for x in self.send_invites(batch_number)
        ]
        responses, acks = self.exchange_datagrams(busy, self.callee_socket)[0], []
        for response in responses:
            call = re.findall("c17f3-([^@]+)", response)[0]
            (uri, user), to = self._request_uri_and_caller(call), worker_benchmark.header_value(response, "To")
            acks.append(self.build_request("ACK", uri, call, to, cseq=2, user=user).replace("z9hG4bKA", "z9hG4bKI"))
        self.exchange_datagrams(acks, self.phone_socket)
        self.valgrind_counter.send_request_to_valgrind(ValgrindInstructionCounter.TOGGLE_COLLECT_REQUEST)
        self.tracer.run_iteration(self.now, self.udp.worker_context.wall_ms)
        self.valgrind_counter.send_request_to_valgrind(ValgrindInstructionCounter.TOGGLE_COLLECT_REQUEST)
        self.expire_calls()
        return responses

    @property
    def last_status(self) -> int:
        """The status of the last response that a caller should get."""
        return 486 if self.kind.is_busy else 200

    def _request_uri_and_caller(self, call: str) -> tuple[str, str]:
        """Return the Request-URI and the caller's user name for a call.

        `call` has the form "BATCH.INDEX": the number of the batch, and of the call within it.
        """
        index = int(call.partition(".")[2])
        caller = f"{SUBSCRIBER_NUMBER_PREFIX}{self.batch_size + index}"
        return f"sip:{self.kind.dialled_prefix}{index}@example.com", caller

    def _build_invite(self, call: str, cseq: int, authorization: str = "") -> str:
        uri, user = self._request_uri_and_caller(call)
        headers = (
            f"Contact: <sip:{user}@{self.caller_hostport}>\r\n"
            f"{authorization}Content-Type: application/sdp\r\n"
            "Allow: INVITE, ACK, BYE, CANCEL, OPTIONS, PRACK, REFER, NOTIFY, UPDATE\r\n"
            "Supported: replaces\r\n"
        )
        return self.build_request("INVITE", uri, call, f"<{uri}>", cseq=cseq, user=user, headers=headers, body=SDP)

    def run_profiled_loop_iteration(self) -> None:
        """Run the worker's event loop and count its instructions, until no database query or
        rtpengine command is pending.
        """
        super().run_profiled_loop_iteration()
        while self._respond_to_queries() or self._respond_to_http_lookups() or self.udp.loop.background_steps:
            super().run_profiled_loop_iteration()
        while self._respond_to_rtpengine():
            self.valgrind_counter.send_request_to_valgrind(ValgrindInstructionCounter.TOGGLE_COLLECT_REQUEST)
            for read_responses in self.worker_event_loop.read_handler_by_fd.values():
                read_responses()
            self.worker_event_loop.run_iteration()
            self.valgrind_counter.send_request_to_valgrind(ValgrindInstructionCounter.TOGGLE_COLLECT_REQUEST)

    def _respond_to_queries(self) -> bool:
        """Answer the worker's database queries; return True if there were any."""
        messages = self.process_context.tables.storage_query_inbox.pop_batch(1_000)
        for message in messages:
            query = queries.decode_storage_query(message[3])
            result = queries.QueryResultPart(
                query.query_id, 0, False, _result_rows_for_query(query, self.callee_hostport)
            )
            encoded = queries.encode_query_result_chunk(result)
            send_internal_message(self.process_context, 0, InternalMessage.STORAGE_RESULT, encoded)
        return bool(messages)

    def _respond_to_http_lookups(self) -> bool:
        """Respond to the worker's pending HTTP routing lookups with the address of the simulated
        gateway. Return True if there were any.
        """
        messages = self.lookups.pop_messages(1_000)
        for request in map(HttpLookupRequest.decode, messages):
            result = encode_http_result(request.lookup_id, 200, 0, self.callee_hostport.encode())
            send_internal_message(self.process_context, 0, InternalMessage.HTTP_RESULT, result)
        return bool(messages)

    def _respond_to_rtpengine(self) -> bool:
        """Act as rtpengine and respond "ok" to the worker's pending commands; return True if there were any."""
        has_responded = False
        while select.select([self.relay], [], [], 0)[0]:
            datagram, sender = self.relay.recvfrom(65_535)
            cookie, _, command = datagram.partition(b" ")
            fields = bencode_loads(command)
            sdp = fields.get(b"sdp", b"").replace(b"127.0.0.1", b"127.0.0.9")
            response = {"result": "ok", "sdp": sdp} if sdp else {"result": "pong"}
            if not sdp and fields[b"command"] != b"ping":
                response = _relay_statistics(fields.get(b"from-tag", b"").decode())
            self.relay.sendto(cookie + b" " + bencode_dumps(response), sender)
            has_responded = True
        return has_responded

    def advance_clocks(self, seconds: float) -> None:
        """Advance the simulated clocks by `seconds`. If that is more than one second, also run the worker's timers."""
        super().advance_clocks(seconds)
        process.time = event_loop.time  # type: ignore[attr-defined]

    def expire_calls(self) -> None:
        """Advance time until the transactions expire and the CDRs and the history are written."""
        super().expire_calls()
        if not self.process_context.config.dialog.enabled:
            return
        cdrs_before = self._count_cdrs()
        self._write_history_and_cdrs()
        if not self.worker_event_loop.ipc_inbox.is_empty:  # the worker is asked to delete the media sessions first
            self.run_profiled_loop_iteration()
            self.advance_clocks(worker_benchmark.TRANSACTION_EXPIRY_WAIT_S)
            self._write_history_and_cdrs()
        if (new_cdrs := self._count_cdrs() - cdrs_before) != self.batch_size:
            raise SystemExit(f"{new_cdrs} CDRs were written for {self.batch_size} calls")

    def _write_history_and_cdrs(self) -> None:
        wall_ms = event_loop.time.time_ns() // 1_000_000  # type: ignore[attr-defined]
        self.valgrind_counter.send_request_to_valgrind(ValgrindInstructionCounter.TOGGLE_COLLECT_REQUEST)
        self.history.tick(self.now, wall_ms)
        self.dialogs.tick(self.now, wall_ms)
        self.valgrind_counter.send_request_to_valgrind(ValgrindInstructionCounter.TOGGLE_COLLECT_REQUEST)

    def close(self) -> None:
        """Close all sockets."""
        super().close()
        self.relay.close()

    def _count_cdrs(self) -> int:
        return self.cdr_file.read_bytes().count(b"\n") if self.cdr_file.exists() else 0


def _relay_statistics(caller_tag: str) -> dict[str, Any]:
    """Return a response to `delete` with the structure of rtpengine's, for a call with two-way audio."""
    at, traffic = worker_benchmark.START_UNIX_TIME_MS // 1_000, {"packets": 9_000, "bytes": 1_548_000, "errors": 0}
    endpoint = {"family": "IPv4", "address": "127.0.0.1", "port": 49_170}
    stream = {"local port": 30_000, "local address": "127.0.0.9", "family": "IPv4", "endpoint": endpoint}
    stream |= {"advertised endpoint": endpoint, "last packet": at, "stats": traffic}
    media = {"index": 1, "type": "audio", "protocol": "RTP/AVP", "flags": ["initialized", "send", "recv"]}
    media["streams"] = [stream | {"flags": [kind, "filled", "confirmed"]} for kind in ("RTP", "RTCP")]
    tags = {tag: {"tag": tag, "created": at, "medias": [media]} for tag in (caller_tag, "uas")}
    totals = dict.fromkeys(("RTP", "RTCP"), traffic)
    return {"created": at, "last signal": at, "SSRC": {}, "tags": tags, "totals": totals, "result": "ok"}


def _result_rows_for_query(query: queries.StorageQuery, gateway: str) -> list[queries.FieldValues]:
    """Return made-up result rows for a worker's database query, in place of a real database. A
    routing query from the policy gets the address `gateway`.
    """
    if query.kind == queries.QueryKind.SUBSCRIBER:
        user = query.fields[0] or b""
        ha1 = md5(b"%b:example.com:%b" % (user, PASSWORD.encode())).hexdigest().encode()
        return [[user, b"example.com", b"", ha1, b"", b"", None]]
    if query.kind == queries.QueryKind.POLICY_SQL_QUERY_WITH_TYPES:
        return [[b"gateway"], [encode_sql_value_with_type(gateway)]]
    if query.kind == queries.QueryKind.READ_ADDRESS_TABLE:
        return [
            [b"1", address.encode(), b"32", b"0", b"any", None, b"pbx%d" % number]
            for number, address in enumerate(PBX_ADDRESSES)
        ]
    return []
