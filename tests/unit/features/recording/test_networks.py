"""The recorder gets both parties from the relay's interface and address family that can reach it."""

import pytest

from loadtests.machine.ports import unique_loopback_address
from loadtests.nodes.rtpengine import Rtpengine
from proxy.features.recording.network import select_network
from tests.support.media.recording import RecordingOffice

OUTSIDE, INSIDE = unique_loopback_address(3), unique_loopback_address(4)


@pytest.fixture(scope="module")
def relay_with_networks(relay, tmp_path_factory):
    engine = Rtpengine(tmp_path_factory.mktemp("relay"), OUTSIDE, {"outside": OUTSIDE, "inside": INSIDE})
    engine.interfaces.insert(1, "outside/::1")
    with engine:
        yield engine


@pytest.fixture
def office(tmp_path, relay_with_networks):
    office = RecordingOffice(tmp_path, relay_with_networks)
    with office.sockets:
        yield office


@pytest.mark.parametrize("profile", ["rtp", "srtp"])
@pytest.mark.parametrize(
    ("network", "recorder_host", "relay_host"),
    [("", "127.0.83.1", OUTSIDE), ("inside", "127.0.83.1", INSIDE), ("", "::1", "::1")],
    ids=["default", "named", "IPv6"],
)
def test_audio_comes_from_the_network_of_the_recorder(office, profile, network, recorder_host, relay_host):
    office.record_options = {"network": network, "profile": profile}
    recorder = office.recorders[0]
    recorder.tracks = [office.bind(recorder_host, 0) for _ in range(2)]
    calls = office.connect()
    office.assert_recorded(*calls)
    calls[1].hold(), calls[1].hold(False), office.wait(2), office.assert_recorded(*calls)
    office.set_paused(calls[0], True), office.set_paused(calls[0], False), office.assert_recorded(*calls)
    assert [stream.address for stream in recorder.streams] == [relay_host] * 2
    assert office.finish(calls[0])[0]["seconds_unrecorded"] == 0


@pytest.mark.parametrize("index", [0, 1])
def test_party_with_ipv6_is_recorded_over_ipv4(office, index):
    phones = [office.phone(user, "rtp") for user in ("alice", "bob")]
    phones[index].edit_sdp = lambda sdp: sdp.replace(f"IN IP4 {phones[index].host}", "IN IP6 ::1")
    phones[0].dial("bob"), phones[index].call.hold(False)
    office.set_paused(phones[0].call, True), office.set_paused(phones[0].call, False)
    office.assert_recorded(*(phone.call for phone in phones))
    assert [stream.address for stream in office.recorders[0].streams] == [OUTSIDE] * 2


@pytest.mark.parametrize(
    ("recorder", "network"),
    [
        ("10.9.7.7", "inside"),
        ("192.168.1.9", "branch"),
        ("198.51.100.1", "outside"),
        ("2001:db8::1", ""),
        ("srs.example", ""),
    ],
)
def test_nearest_of_the_networks_of_the_call_is_the_default(recorder, network):
    assert (
        select_network(recorder, {"outside": "192.0.2.41", "inside": "10.9.0.41", "branch": "192.168.0.1"}) == network
    )
