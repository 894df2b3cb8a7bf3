"""Tests for shared files and listeners on a node that has several of each."""

from __future__ import annotations

import os
from typing import Any

from loadtests.machine.ports import find_free_port
from proxy.registrar.binding import Binding, encode_bindings
from workers.settings.sections import Config
from workers.tables.file_specs import TableSetupContext
from workers.tables.inherited import inherit_tables, mapped_files
from workers.tables.shared_files import open_shared_tables
from workers.tables.streams import MAX_STREAMS_PROCESSES, StreamListenersAndQueues


def with_all(config: Config, **sections: Any) -> Config:
    base = {name: getattr(config, name).model_dump() for name in ("node", "location")}
    return Config.model_validate(base | sections)


def test_each_start_has_new_hash_seeds_and_removes_upgrade_counters(config, log, tmp_path):
    config = with_all(config, dialog={"enabled": True, "capacity": 100}, flood={"enabled": True})
    seeds = set()
    for _ in range(2):
        (tmp_path / "processes-2.table").touch()
        tables = open_shared_tables(config, log)
        seeds |= {tables.dialog_profiles.hash_seed, tables.rate_limits.hash_seed, tables.flood_sources.seed}
        assert not (tmp_path / "processes-2.table").exists()
        tables.close(is_clean_shutdown=True)
    assert len(seeds) == 6


def test_upgrade_inherits_inbox_of_every_worker(config, log, tmp_path):
    config = with_all(config, workers={"udp": 3})
    tables = open_shared_tables(config, log)
    tables.inbox(2).push(0, b"", 0, b"late")
    fds = {name: arena.descriptor for name, arena in mapped_files(tables).items()}
    assert inherit_tables(fds, TableSetupContext(tmp_path, config, log)).inbox(2).pop_next() == b"late"
    tables.close(is_clean_shutdown=True)


def test_synced_state_is_per_cluster(config, log):
    first = {"bind": "tcp://127.0.0.1", "peers": {2: "tcp://127.0.0.2"}, "contents": ["location"]}
    second = {"id": 5, "peers": {3: "tcp://127.0.0.3"}, "contents": ["limits"]}
    tables = open_shared_tables(with_all(config, cluster=first | {"further": [second]}), log)
    tables.cluster_state.set_node_in_sync_with_cluster(5, True)
    assert [tables.cluster_state.is_synced(cluster_id) for cluster_id in (1, 5)] == [False, True]
    tables.close(is_clean_shutdown=True)


def test_capacity_change_outcome_is_logged(config, log, lines):
    for capacity in (300, 100, 400):
        tables = open_shared_tables(with_all(config, location={"capacity": capacity}), log)
        for number in range(tables.location.count, 101):
            tables.location.commit(b"%d" % number, 0, encode_bindings([Binding(b"sip:a@b")]), 2**31, 1)
        tables.close(is_clean_shutdown=True)
    not_resized, resized = (line for line in lines if "table not resized" in line or "table resized" in line)
    assert "have=101 want=100" in not_resized
    assert "records=101 capacity=400" in resized


def test_every_stream_listener_is_handed_over_and_closed(config):
    hosts = [f"127.0.0.{number}:{find_free_port()}" for number in (1, 2)]
    config = with_all(config, listen={"tcp": hosts})
    streams = StreamListenersAndQueues.open(config)
    assert len(streams.outgoing_message_queues) == len(streams.flow_tables.tables) == MAX_STREAMS_PROCESSES
    assert all(streams.outgoing_message_queues[0].put(bytes(30_000)) for _ in range(9)), "a burst fits"
    sockets = {number: os.dup(fd) for number, fd in streams.listener_descriptors().items()}
    eventfds = tuple(mailbox.eventfd for mailbox in streams.outgoing_message_queues)
    for stream_tables in (
        streams,
        StreamListenersAndQueues.from_descriptors(config, sockets, streams.file_descriptors(), eventfds),
    ):
        assert [address.hostport.decode() for address in stream_tables.listen_addresses] == hosts
        stream_tables.stop_listening()
        assert [listener.sock.fileno() for listener in stream_tables.listeners] == [-1, -1]
