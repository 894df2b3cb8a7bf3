"""Which connections are reset after a takeover, at what pace, and that the probes work on a real kernel."""

import socket
from collections import Counter
from contextlib import ExitStack
from ipaddress import ip_address
from unittest.mock import Mock

import pytest

from loadtests.machine.namespaces import PHONES_NAMESPACE, NamespaceNetwork, NamespacesNotPermitted
from proxy.constants import TCP
from proxy.dialog.encoding.decoded import DialogRecord, encode_dialog_record
from proxy.dialog.view import DialogView
from proxy.errors import SocketError
from proxy.limits.counters import COUNTER_COUNT, TAKEOVER_ACK_FALLBACKS, TAKEOVER_CONNECTIONS
from proxy.registrar.binding import Binding, encode_bindings
from proxy.script_tables.table import KeyValueTableContext, ScriptTable
from proxy.shm.flows import FlowTables
from proxy.shm.process_table import ProcessTable
from proxy.shm.script_records import SharedKeyValueStore
from proxy.sip.address import parse_address, sockaddr_with_transport
from proxy.versions.hlc import HybridClock
from tests.support.workers.child_fixtures import is_readable
from workers.settings.streams import StreamSettings
from workers.settings.value_types import Endpoint
from workers.streams.takeover import segments
from workers.streams.takeover.ack_probes import HandshakeRecords
from workers.streams.takeover.lost_connections import InboundConnection, LostConnectionScan
from workers.streams.takeover.raw_sockets import ResetHelper
from workers.streams.takeover.resetter import ConnectionResetter, send_syn
from workers.streams.takeover.schedule import ProbeSchedule
from workers.system.stream_listeners import StreamListener, open_listening_socket
from workers.tables.script_tables import HANDSHAKES_TABLE_NAME

TCP_REPAIR = 19  # a socket in this mode closes without a FIN or RST
LISTENER = StreamListener(1, TCP, Endpoint("192.0.2.100", 5060), None)
SOCKET = LISTENER.address.hostport_with_uri_params


@pytest.fixture
def stack():
    with ExitStack() as stack:
        try:
            network = stack.enter_context(NamespaceNetwork(0))
        except NamespacesNotPermitted as error:
            pytest.skip(str(error))
        stack.enter_context(network.enter_namespace(PHONES_NAMESPACE))
        yield stack


def listen(stack, host, port):
    endpoint = Endpoint(host, port)
    return StreamListener(1, TCP, endpoint, stack.enter_context(open_listening_socket(TCP, endpoint)))


def connect(stack, listener):
    phone = stack.enter_context(socket.create_connection(listener.sock.getsockname()[:2], 5))
    is_readable(listener.sock, 5_000)
    return phone, stack.enter_context(listener.sock.accept()[0])


def start_helper(stack, listener, directory):
    helper = ResetHelper([listener.endpoint], directory, stack)
    link = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET))
    link.connect(str(directory / segments.HELPER_SOCKET_NAME))
    helper.poll()
    return helper, link


@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
@pytest.mark.parametrize("method", ["syn", "ack"])
def test_probe_resets_only_a_lost_connection(stack, tmp_path, host, method):
    listener = listen(stack, host, 5060)
    helper, link = start_helper(stack, listener, tmp_path)
    (lost, lost_end), (live, live_end) = connect(stack, listener), connect(stack, listener)
    lost_end.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, 1)
    lost_end.close()
    helper.poll()
    assert not is_readable(lost)
    if method == "ack":
        link.send(link.recv(segments.MAX_MESSAGE_BYTES))
        helper.poll()
    for phone in (lost, live) if method == "syn" else ():
        send_syn(InboundConnection(listener, parse_address(host.encode(), phone.getsockname()[1])))
    with pytest.raises(ConnectionResetError):
        lost.recv(1)
    live_end.send(b"x")
    assert live.recv(1) == b"x"
    with pytest.raises(SocketError, match="already in use"):
        open_listening_socket(TCP, listener.endpoint)


def test_helper_serves_only_the_listeners(stack, tmp_path):
    helper, link = start_helper(stack, listen(stack, "127.0.0.1", 5060), tmp_path)
    connect(stack, listen(stack, "127.0.0.1", 5070))
    helper.poll()
    assert not is_readable(link)
    wire = stack.enter_context(socket.socket(type=socket.SOCK_RAW, proto=socket.IPPROTO_TCP))
    valid = segments.Segment(ip_address("127.0.0.1").packed, 5060, ip_address("127.0.0.2").packed, 9, 1, 2)
    requests = [valid._replace(local_port=5070), valid._replace(peer_ip=b"short"), valid]
    for message in (b"truncated", segments.encode_segments(requests)):
        link.send(message)
        helper.poll()
    assert segments.Segment.from_packet(wire.recv(100)) == valid


class Table(dict):
    read = dict.get

    def scan(self, _cursor, _limit):
        return list(self.items()), 0


def source(port):
    return b"198.51.100.1:%d;transport=tcp;flow=%x" % (port, port)


def registered(port, **fields):
    binding = Binding(b"sip:phone@192.168.1.2")
    for name, value in ({"received": source(port), "socket": SOCKET, "origin_node": 1} | fields).items():
        setattr(binding, name, value)
    return encode_bindings([binding])


def calling(port, **fields):
    record = DialogRecord(b"call\0tag", source=source(port), **fields)
    call = DialogView(record.key, encode_dialog_record(record))
    call.caller.socket = SOCKET
    return call.encoded_record


def test_failed_nodes_connections_are_found_in_order_of_urgency():
    location = Table(
        {
            b"idle@a": registered(4),
            b"second-line@a": registered(4),
            b"reconnected@a": registered(3),
            b"expired@a": registered(10, expires_at=99),
            b"ours@a": registered(11, origin_node=2),
            b"open@a": registered(12),
            b"other-site@a": registered(13, socket=b"192.0.2.200:5060;transport=tcp"),
            b"udp@a": registered(14, received=b"198.51.100.1:14"),
            b"corrupt@a": source(15),
        }
    )
    dialogs = Table(
        {
            b"plain\0t": calling(2, from_uri=b"sip:reconnected@a"),
            b"emergency\0t": calling(1, emergency_mark=b"1"),
            b"corrupt\0t": source(16),
        }
    )
    scan = LostConnectionScan(location, [LISTENER], lambda flow: flow == 12, 2, 100)
    assert [lost.peer.port for batch in scan.run(dialogs) for lost in batch] == [1, 2, 3, 4]


def test_only_the_active_nodes_first_process_resets_and_needs_no_helper(stack, tmp_path):
    listener = listen(stack, "127.0.0.1", 5060)
    phone, lost_end = connect(stack, listener)
    lost_end.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, 1)
    lost_end.close()
    received = b"127.0.0.1:%d;transport=tcp;flow=1" % phone.getsockname()[1]
    context = Mock(process_table_row=0, stream_tables=Mock(listeners=[listener], flow_tables=FlowTables([])))
    config, tables = context.config, context.tables
    config.streams, config.cluster.sharing_tag_names = StreamSettings(), ["vip"]
    config.node.runtime_dir, tables.dialogs = tmp_path, None
    tables.location = Table(a=registered(1, received=received, socket=listener.address.hostport_with_uri_params))
    tables.script_tables = {HANDSHAKES_TABLE_NAME: SharedKeyValueStore.create(str(tmp_path / "x"), 64)}
    tables.process_table = ProcessTable.create(None, 1, TAKEOVER_ACK_FALLBACKS + 1)
    resetter = ConnectionResetter(context, set())
    for now, (is_active, is_first) in enumerate([(False, True), (True, False), *[(True, True)] * 9]):
        tables.cluster_state.is_sharing_tag_active_here.return_value = is_active
        resetter.tick(now, now, is_first)
        is_reset = is_active and is_first
        assert is_readable(phone, 5_000 * is_reset) == is_reset
    counts = [tables.process_table.counter_total(each) for each in (TAKEOVER_CONNECTIONS, TAKEOVER_ACK_FALLBACKS)]
    assert counts == [1, 3]


@pytest.mark.parametrize("rate", [3, 50, 1_000])
def test_probes_are_paced_repeated_and_wait_for_congestion(rate):
    schedule, first_ticks, probes = ProbeSchedule(iter([[], list(range(4 * rate))]), rate, 0), {}, Counter()
    for tick in range(90):
        for connection in schedule.pop_due(tick / 10, is_congested=10 <= tick < 20):
            first_ticks.setdefault(connection, tick)
            probes[connection] += 1
    per_second = Counter(tick // 10 for tick in first_ticks.values())
    assert per_second[1] == 0
    assert max(per_second.values()) == pytest.approx(rate, abs=1)
    assert list(probes.items()) == [(connection, 3) for connection in range(4 * rate)]
    assert schedule.is_done


def test_handshake_is_stored_only_while_its_connection_is_open(tmp_path):
    now, open_peers = 0, set()
    counters = ProcessTable.create(None, 1, COUNTER_COUNT).counters(0)
    writer = KeyValueTableContext(1, HybridClock(), lambda: 1_000 * now, counters)
    table = ScriptTable("x", SharedKeyValueStore.create(str(tmp_path / "x"), 64), 0, writer)
    records = HandshakeRecords(table, open_peers)
    phone, flood = (InboundConnection(LISTENER, parse_address(b"198.51.100.1", port)) for port in (1, 2))
    old, new = (segments.Segment(b"ours", 5060, b"peer", 1, number, number) for number in (1, 2))

    def after(seconds):
        nonlocal now
        for _ in range(seconds // 10):
            now += 10
            records.tick(now, now)
        return segments.decode_segments(records.find(phone) + records.find(flood))

    records.add(phone, old, now)
    assert not all(records.add(flood, old, now) for _ in range(20_000))
    assert after(10) == []
    open_peers.add(sockaddr_with_transport(phone.peer, TCP))
    assert after(20_000) == [old]
    records.add(phone, new, now)
    assert after(20_000) == [new]
    open_peers.clear()
    assert after(130) == []
