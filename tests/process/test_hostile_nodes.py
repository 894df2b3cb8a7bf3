"""Configured peers that send invalid frames or stop responding cannot corrupt a node."""

from __future__ import annotations

import os
import random
import re
import signal
import struct
from pathlib import Path

import pytest

from proxy.cluster.cluster_outbox import DATA_SOCKET_ID, HEARTBEAT_SOCKET_ID
from proxy.cluster.frames import ClusterFrame, encode_frame
from proxy.cluster.messages import ClusterHeartbeat, FrameKind, HelloMessage
from tests.process.cluster_harness import are_equal, has_binding, peer_of, phones, register, statistic, status
from tests.support.servers.process_harness import wait_for
from workers.clusterer.bus import ClusterBus
from workers.settings.value_types import Endpoint

pytestmark = pytest.mark.compiled


class Forger:
    """A configured peer (node 3) that sends arbitrary frames."""

    def __init__(self, port: int) -> None:
        self.bus = ClusterBus(3, Endpoint("127.0.0.3", port), None)
        self.bus.set_peers({1: Endpoint("127.0.0.1", port)}, {})

    def send(self, data: bytes, channel: int = DATA_SOCKET_ID) -> None:
        def sent() -> bool:
            ready = self.bus.poller.poll(0)
            self.bus.authenticate_peers(ready)
            self.bus.receive(100, ready)
            return self.bus.send(1, channel, data)

        wait_for(sent)

    def send_frame(self, kind: int, body: bytes, epoch: int = 1_000, sequence: int = 1) -> bytes:
        data = encode_frame(ClusterFrame(kind, 1, 3, 1, epoch, sequence, body))
        self.send(data, HEARTBEAT_SOCKET_ID if kind == FrameKind.HEARTBEAT else DATA_SOCKET_ID)
        return data


def test_malicious_peer_changes_no_state(pair):
    one = pair.node(1, f"{pair.url(2)}, {pair.url(3)}").start()
    other = pair.node(2, f"{pair.url(1)}, {pair.url(3)}").start()
    wait_for(lambda: status(one)["synced"] and status(other)["synced"])
    register(one, "alice")
    wait_for(lambda: status(other)["records"] == 1 and are_equal(one, other))
    before, pid = status(one)["digest"], one.children()["clusterer"]
    forger = Forger(pair.port)
    rng = random.Random(5)
    beat = ClusterHeartbeat(0, 0, 0, 0, True, False, 0, True, ((1, True),), (("vip", 1 << 60, 3),)).encode()
    good = forger.send_frame(FrameKind.HEARTBEAT, beat)
    hello = HelloMessage(1, 0, 0, 0, (1, 3)).encode()
    seen = [good, forger.send_frame(FrameKind.HELLO, hello)]
    for kind in range(256):
        forger.send_frame(kind, rng.randbytes(rng.choice((0, 1, 8, 40, 400, 5_000))))
    for _ in range(500):
        data = bytearray(rng.choice(seen))
        for _ in range(rng.choice((1, 1, 2, 8))):
            data[rng.randrange(len(data))] = rng.randrange(256)
        forger.send(bytes(data))
    for length in (2**32 - 1, 2**31, 65_536):
        forger.send_frame(FrameKind.DATA, struct.pack("<QI", 0, length))  # claims this many records
        forger.send_frame(FrameKind.DATA, struct.pack("<QIIBBHI", 0, 1, length, 1, 0, 65_535, length))
        forger.send_frame(FrameKind.SNAPSHOT_REQUEST, struct.pack("<QH", 1, 4_096) + bytes(8))
    forger.send_frame(FrameKind.HEARTBEAT, beat, epoch=2_000)

    def are_found_out() -> bool:
        # replay of an epoch that ends once the heartbeat has arrived on its own channel
        for data in seen:
            forger.send(data)
        return statistic(one, "stale_frames") >= 2 and statistic(one, "bad_frames") > 300

    wait_for(are_found_out)
    assert statistic(one, "impostors") >= 1
    assert statistic(one, "unknown_frames") > 200
    forger.bus.close()
    assert status(one)["digest"] == before
    assert one.children()["clusterer"] == pid
    assert one.ctl("clusterer_list_shtags")[0]["State"] == "backup"
    register(one, "bob")
    wait_for(lambda: has_binding(other, "bob"))
    assert one.ctl("get_statistics", ["sipherd:restarts"]) == {"sipherd:restarts": 0}


def test_frozen_peer_costs_no_memory_and_no_registration(two):
    one, other = two
    register(one, "first")
    wait_for(lambda: has_binding(other, "first"))
    frozen = other.children()["clusterer"]
    before = resident_kb(one.children()["clusterer"])
    # Freeze the supervisor too, so that it does not kill the frozen clusterer.
    other.signal(signal.SIGSTOP)
    os.kill(frozen, signal.SIGSTOP)
    try:
        for number in range(300):
            register(one, f"u{number}")
        wait_for(lambda: peer_of(one)["link_state"] == "Down")
        for number in range(300):
            register(one, f"u{number}", 2)
        assert resident_kb(one.children()["clusterer"]) - before < 20_000
    finally:
        os.kill(frozen, signal.SIGCONT)
        other.signal(signal.SIGCONT)
    wait_for(lambda: len(phones(other)) == 301 and are_equal(one, other))


def resident_kb(pid: int) -> int:
    (line,) = re.findall(r"VmRSS:\s+(\d+) kB", Path(f"/proc/{pid}/status").read_text())
    return int(line)
