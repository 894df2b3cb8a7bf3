"""Tests for disabling and enabling media relays; their existing calls continue."""

from __future__ import annotations

import socket
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from proxy.cluster.gateway_states import RECORD_KIND_ADMIN_STATE, GatewayStateStore
from proxy.features.media.anchoring import MediaAnchor
from proxy.shm.gateway_table import IS_DISABLED_FIELD, GatewayTable
from proxy.shm.shared_cluster_state import PEERS_HEARTBEAT_LATE, PEERS_IN_SYNC, PEERS_RESYNC_PENDING
from proxy.versions.hlc import HybridClock, version_timestamp_ms
from tests.support.calls.world import World
from workers.control.commands import CommandRegistry
from workers.runtime.media_relays import (
    build_media_relay_sets,
    is_relay_enabled_in_any_set,
    set_relay_enabled,
    wrap_media_relays_as_gateways,
)
from workers.settings.media import MediaSettings
from workers.settings.sections import Config
from workers.system.clocks import wall_ms
from workers.udp.media import MediaRelayListUpdater, MediaRelaySockets


@pytest.fixture
def config(config: Config) -> Config:
    media = MediaSettings(rtpengine=("192.0.2.7", "192.0.2.8:2223=2", "3 == 192.0.2.7"))
    return config.model_copy(update={"media": media})


@pytest.fixture
def sockets():
    return SimpleNamespace(send=lambda *_: None, connected_host=lambda _: "")


def test_media_relay_is_disabled_for_all_workers(context, tmp_path: Path, sockets):
    (tmp_path / "w").mkdir()
    worker = World(tmp_path / "w").worker
    follower = MediaRelayListUpdater(context, worker, sockets)
    follower.configure_media_relays(build_media_relay_sets(context.config.media, {}), "")
    media = worker.features.get(MediaAnchor)
    assert isinstance(media, MediaAnchor)
    commands = CommandRegistry(context)

    def chosen(number: int = 0) -> set[str]:
        keys = [b"%d" % number for number in range(32)]
        selected = [media.relay_client.select_relays(key, number).next_gateway(worker.wall_ms) for key in keys]
        return {relay.name for relay in selected if relay}

    assert chosen() == {"192.0.2.7:2223", "192.0.2.8:2223"}
    assert chosen(3) == {"192.0.2.7:2223"}
    assert commands.call("rtpengine_enable", ["udp:192.0.2.7:2223", "0"]) == "OK"
    assert chosen() == {"192.0.2.8:2223"}
    follower.tick()
    assert chosen() == {"192.0.2.8:2223"}
    assert chosen(3) == set()
    media.relays_with_playback_error.add("lan")
    follower.configure_media_relays(build_media_relay_sets(context.config.media, {}), "song.wav")
    assert (media.music_on_hold_path, media.relays_with_playback_error) == ("song.wav", set())
    assert chosen(3) == set(), "a reload keeps the relays disabled"
    assert commands.call("rtpengine:enable", ["192.0.2.7:2223", "1"]) == "OK"
    assert chosen() == {"192.0.2.7:2223", "192.0.2.8:2223"}
    assert commands.call("rtpengine_enable", ["udp:192.0.2.7:2223", "2"]) == "OK"
    assert chosen() == {"192.0.2.8:2223"}, "unused until it responds to a ping"
    table = context.tables.gateways
    assert table.down_reason(table.find_row(b"rtpengine 192.0.2.7:2223")) == b"to be probed"
    media.relay_client.set_relay_health("192.0.2.7:2223", False)
    assert chosen() == {"192.0.2.7:2223", "192.0.2.8:2223"}

    assert commands.call("rtpengine_enable", ["udp:192.0.2.7:2223", "0", "0"]) == "OK"
    assert chosen(3) == {"192.0.2.7:2223"}
    follower.tick()
    assert (chosen(), chosen(3)) == ({"192.0.2.8:2223"}, {"192.0.2.7:2223"})
    assert commands.call("rtpengine_enable", ["udp:192.0.2.7:2223", "0", "3"]) == "OK"
    assert commands.call("rtpengine_enable", ["udp:192.0.2.7:2223", "1"]) == "OK"
    follower.tick()
    assert (chosen(), chosen(3)) == ({"192.0.2.7:2223", "192.0.2.8:2223"}, {"192.0.2.7:2223"})
    follower.configure_media_relays(build_media_relay_sets(MediaSettings(rtpengine=("192.0.2.8",)), {}), "")
    assert chosen() == {"192.0.2.8:2223"}, "the reload removed the other relay"
    assert chosen(3) == set()


@pytest.mark.parametrize("of_set", [[], ["3"]])
def test_rtpengine_enable_gets_current_version(context, of_set):
    began_ms = wall_ms()
    assert CommandRegistry(context).call("rtpengine_enable", ["192.0.2.7:2223", "0", *of_set]) == "OK"
    (fact,) = GatewayStateStore(context.tables.gateway_states, 2, HybridClock()).iter_states_of_type(
        RECORD_KIND_ADMIN_STATE
    )
    assert version_timestamp_ms(fact.version) >= began_ms


def test_workers_apply_peer_commands_and_ping_unresponsive_relays(context, tmp_path: Path):
    (tmp_path / "w").mkdir()
    worker, sent = World(tmp_path / "w").worker, []
    sockets: Any = SimpleNamespace(send=lambda relay, datagram: sent.append(datagram))
    sets = build_media_relay_sets(MediaSettings(rtpengine=("192.0.2.7", "3 == 192.0.2.8")), {})
    for _ in range(2):  # like two workers with the same PID
        follower = MediaRelayListUpdater(context, worker, sockets)
        follower.configure_media_relays(sets, "")
        worker.features[MediaAnchor].relay_client.set_relay_health("192.0.2.8:2223", True)
        follower.tick()
    assert all(datagram.endswith(b" d7:command4:pinge") for datagram in sent)
    assert len(set(sent)) == len(sent) > 1, "unique cookies, because rtpengine resends its response to a known one"
    states = GatewayStateStore(context.tables.gateway_states, 2, worker.record_version_clock)
    set_relay_enabled(0, sets[0][0], False, states, worker.wall_ms)
    follower.tick()
    assert not is_relay_enabled_in_any_set(sets, sets[0][0], states)
    assert worker.features[MediaAnchor].relay_client.select_relays(b"call").next_gateway(worker.wall_ms) is None
    assert context.tables.gateways.read_u32(
        worker.features[MediaAnchor].relay_client.relays_by_name["192.0.2.7:2223"].state_table_row, IS_DISABLED_FIELD
    )


@pytest.mark.parametrize("is_first", [True, False])
def test_first_worker_pings_relays_that_no_call_uses(context, tmp_path: Path, is_first):
    (tmp_path / "w").mkdir()
    world, sent = World(tmp_path / "w"), []
    updater = MediaRelayListUpdater(context, world.worker, SimpleNamespace(send=lambda relay, _: sent.append(relay)))
    updater.configure_media_relays(build_media_relay_sets(MediaSettings(rtpengine=("192.0.2.7",)), {}), "")
    workers = SimpleNamespace(serving_slots=lambda: [0, 1])
    updater._process_context = SimpleNamespace(tables=SimpleNamespace(worker_table=workers), index=int(not is_first))
    updater.ping_relays(), world.wait(1)
    assert (bool(sent), world.worker.features[MediaAnchor].relay_client.is_relay_down("192.0.2.7:2223")) == (
        is_first,
    ) * 2


@pytest.mark.parametrize("state", [PEERS_IN_SYNC, PEERS_HEARTBEAT_LATE, PEERS_RESYNC_PENDING])
@pytest.mark.parametrize(
    ("peer", "relay", "is_on_peer"),
    [
        ("192.0.2.2", "192.0.2.2", True),
        ("192.0.2.2", "192.0.2.7", False),
        ("node2.example", "192.0.2.7", True),
        ("node2.example", "localhost", False),
    ],
)
def test_relay_has_failed_with_its_node(state, peer, relay, is_on_peer):
    cluster = SimpleNamespace(peers={2: SimpleNamespace(host=peer)}, from_database=False)
    tables = SimpleNamespace(cluster_state=SimpleNamespace(peer_sync_state=lambda: state))
    updater: Any = SimpleNamespace(
        _process_context=SimpleNamespace(tables=tables, config=SimpleNamespace(cluster=cluster)),
        _sockets=SimpleNamespace(connected_host=lambda _: relay),
    )
    assert MediaRelayListUpdater._is_on_failed_node(updater, f"{relay}:2223") == (is_on_peer and state != PEERS_IN_SYNC)


def test_relays_from_table_are_added_to_configured_ones():
    media = MediaSettings(rtpengine=("192.0.2.7",), table="rtpengine")
    read = {"engines": ["192.0.2.8:2223=2", "192.0.2.7:2223=9", "1 == 192.0.2.7:2223"]}
    sets = build_media_relay_sets(media, read)
    assert {number: [(relay.uri, relay.weight) for relay in sets[number]] for number in sets} == {
        0: [("192.0.2.7:2223", 1), ("192.0.2.8:2223", 2)],
        1: [("192.0.2.7:2223", 1)],
    }
    assert [*build_media_relay_sets(media, {"engines": ["2 == 192.0.2.8:1", "1 == 192.0.2.8:1"]})] == [0, 1, 2]
    without = build_media_relay_sets(MediaSettings(rtpengine=("192.0.2.7",)), read)
    assert [relay.uri for relay in without[0]] == ["192.0.2.7:2223"], "the table is no longer used"


def test_relays_that_overflow_table_do_not_affect_others():
    sets = build_media_relay_sets(MediaSettings(rtpengine=tuple(f"192.0.2.{n}" for n in range(1, 40))), {})
    assert 0 < len(wrap_media_relays_as_gateways(sets, GatewayTable.create(None, 16))[0]) < 39


def test_relay_response_is_received_on_sending_socket():
    delivered, failed, watched, closed = [], [], [], []

    def received(datagram: bytes) -> None:
        delivered.append(datagram)
        if datagram == b"bad":
            raise ValueError(datagram)

    client: Any = SimpleNamespace(on_datagram=received, pending_commands={b"1": None})
    core: Any = SimpleNamespace(log_internal_error=failed.append)
    sockets = MediaRelaySockets(watched.append)
    sockets.on_port_closed = closed.append
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as relay:
        relay.bind(("127.0.0.1", 0))
        relay.settimeout(20)
        for command in (b"one", b"two"):
            sockets.send(f"127.0.0.1:{relay.getsockname()[1]}", command)
        commands = [relay.recvfrom(99) for _ in range(2)]
        assert [command for command, _ in commands] == [b"one", b"two"]
        for response in (b"bad", b"good" * 10_000):
            relay.sendto(response, commands[0][1])
        (fd,) = watched
        sockets.receive(fd, client, core)
        assert not closed
        relay.connect(relay.getsockname())  # as if the relay had stopped
        for _ in range(3):
            sockets.send(f"127.0.0.1:{relay.getsockname()[1]}", b"three")
        sockets.receive(fd, client, core)
        assert closed == [f"127.0.0.1:{relay.getsockname()[1]}"] * 2, "found by the second send, and by the read"
    sockets.send("[no address", b"four")
    assert (delivered, len(failed)) == ([b"bad", b"good" * 10_000], 1), "one bad response does not affect the others"
    sockets.socket_by_fd[fd].close()
