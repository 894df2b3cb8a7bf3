"""Calls leave a relay that has failed, and stay on one that only misses control commands."""

import shutil
from types import SimpleNamespace

import orjson
import pytest

from loadtests.nodes.rtpengine import Rtpengine
from proxy.features.media.anchoring import MediaAnchor, load_media_session
from proxy.features.media.relay_liveness import FLAP_MEMORY_S, SILENCE_LIMITS_S
from proxy.features.media_moves.relay_choice import cause_to_move
from tests.support.features.fake_media_relay import MediaProxy
from tests.support.media.office import RELAY_NAMES, Office

pytestmark = pytest.mark.usefixtures("unchecked_sdp")


@pytest.fixture(scope="module")
def relay(tmp_path_factory):
    if not shutil.which("rtpengine"):
        pytest.skip("needs rtpengine")
    with Rtpengine(tmp_path_factory.mktemp("relay")) as running:
        yield running


@pytest.fixture
def office(tmp_path, relay):
    """An office with one call, whose relays are silent while they are unreachable."""
    office = Office(tmp_path, relay)
    alice, bob = office.phone("alice", "rtp"), office.phone("bob", "rtp")
    office.calls = alice.dial("bob"), bob.call
    office.is_unreachable_relay_silent = True
    office.expected_warnings |= {"media relay is down", "media relay is up again"}
    return office


def count_reinvites(office):
    return sum(item.is_request and item.method == "INVITE" for call in office.calls for item in call.sip.received) - 1


def relay_of_call(office):
    return load_media_session(*office.dialogs()).relay_name


@pytest.mark.parametrize("stall_s", [1, 2, 3])
@pytest.mark.parametrize("is_listed", [True, False])
def test_control_stall_moves_nothing(office, stall_s, is_listed):
    if not is_listed:
        del office.media.relay_client.relays_by_name[relay_of_call(office)]
    for _ in range(3):
        office.start_move("cut link"), office.wait(stall_s)
        office.unreachable_relays.clear(), office.wait(2)
    assert (count_reinvites(office), office.world.count("sipherd:media_moves_started")) == (0, 0)
    office.assert_connected(*office.calls)


def test_lost_fragments_neither_move_calls_nor_mark_the_relay_down(office):
    ask_relay = office._ask_relay
    office._ask_relay = lambda command: b"" if len(response := ask_relay(command)) > 1_472 else response
    office.expected_warnings.clear()
    office.wait(20)
    assert office.world.count("sipherd:media_silences") > 10
    assert count_reinvites(office) == 0
    office.assert_valid()
    office.restart_relay(), office.wait(2)
    assert count_reinvites(office) == 2, "a denial is small enough to arrive"


@pytest.mark.parametrize("pause_ticks", range(70, 80, 3))
def test_only_relay_keeps_its_calls_after_a_pause(office, pause_ticks):
    office.start_move("cut link"), office.unreachable_relays.update(RELAY_NAMES)
    for name in RELAY_NAMES:
        office.media.relay_client.set_relay_health(name, True)
    for _ in range(pause_ticks):
        office.run(0.1)
    assert office.dialogs()[0].media_move
    office.unreachable_relays.clear(), office.wait(3)
    assert (count_reinvites(office), office.dialogs()[0].media_move) == (0, b"")


@pytest.mark.parametrize("is_listed", [True, False])
@pytest.mark.parametrize(("evidence", "seconds"), [("closed port", 1), ("failed node", 1), ("silence", 5)])
def test_failed_relay_loses_its_calls(office, evidence, seconds, is_listed):
    client, name = office.media.relay_client, relay_of_call(office)
    if not is_listed:
        client.set_relays({0: [relay for relay in client.relays_by_name.values() if relay.name != name]})
    office.is_unreachable_relay_silent = evidence != "closed port"
    client.liveness.is_on_failed_node = lambda relay_name: evidence == "failed node" and relay_name == name
    office.start_move("crash"), office.wait(seconds - 1)
    assert count_reinvites(office) == 0
    office.wait(1)
    office.assert_connected(*office.calls)
    (move,) = orjson.loads(office.dialogs()[0].media_stats)["moves"]
    assert seconds - 1 < move["seconds"] <= seconds


def test_relay_that_flaps_must_be_silent_for_longer(tmp_path):
    proxy = MediaProxy(tmp_path)
    liveness, name = proxy.world.worker.features[MediaAnchor].relay_client.liveness, proxy.relay.name

    def limit_until_failed():
        proxy.relay.is_unresponsive, seconds = True, 0.0
        while not liveness.has_failed(name):
            liveness.ping(name), proxy.wait(0.02)
            seconds += 0.02
        proxy.relay.is_unresponsive = False
        liveness.tick()
        assert not liveness.is_silent(name)
        return max(limit for limit in (0, *SILENCE_LIMITS_S, 32) if limit <= seconds)

    assert [limit_until_failed() for _ in range(4)] == [*SILENCE_LIMITS_S, SILENCE_LIMITS_S[-1]]
    proxy.wait(FLAP_MEMORY_S)
    assert limit_until_failed() == SILENCE_LIMITS_S[0]


@pytest.mark.parametrize(
    ("address", "cause"),
    [
        *((host, b"node_failover") for host in ("127.0.0.1", "[::1]", "localhost", "LOCALHOST.", "ip6-localhost")),
        *((host, b"session_lost") for host in ("192.0.2.1", "localhost.example.com", "127.example.com")),
    ],
)
def test_peers_loopback_address_means_another_relay(address, cause):
    call = SimpleNamespace(get={}.get, node=1, store=SimpleNamespace(rules=SimpleNamespace(node_id=2)))
    assert cause_to_move(call, f"{address}:2223", {b"error-reason": b"Unknown call-id"}) == cause
