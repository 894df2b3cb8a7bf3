"""Audio that stops during a call is reported, unless hold or silence suppression explains it."""

import pytest

from tests.support.features.fake_media_relay import MediaProxy, sdp
from tests.support.features.media_call import Call

# How the caller's audio differs from a steady stream that ends after 20 of 60 seconds, and when it counts as stopped.
CASES = {
    "no RTCP": ({}, 20),
    "RTCP stops too": ({"rtcp_until": 18}, 20),
    "RTCP stops despite comfort noise": ({"rtcp_until": 18, "attribute": "a=rtpmap:13 CN/8000\n"}, 20),
    "only before the answer": ({"until": 0, "packets": 9}, 0),
    "short gap": ({"until": 53}, None),
    "RTCP continues": ({"rtcp_until": 56}, None),
    "comfort noise": ({"attribute": "a=rtpmap:13 CN/8000\n"}, None),
    "Opus DTX": ({"attribute": "a=fmtp:96 usedtx=1\n"}, None),
    "earlier pauses": ({"packets": 300}, None),
    "recvonly": ({"flags": ["send"]}, None),
    "inactive": ({"flags": []}, None),
    "hold by address": ({"address": "0.0.0.0"}, None),
    "paging": ({"flags": ["send"], "until": 0, "packets": 0}, None),
}


def party(tag, start, until=20, packets=1_000, rtcp_until=0, flags=("send", "recv"), address="192.0.2.1", **_):
    rtp = {"flags": ["RTP"], "last packet": start + until, "stats": {"packets": packets}}
    rtcp = {"flags": ["RTCP"], "last packet": start + rtcp_until, "stats": {"packets": rtcp_until // 5}}
    streams = [rtp | {"advertised endpoint": {"address": address}}, rtcp]
    return {tag: {"tag": tag, "medias": [{"type": "audio", "flags": flags, "streams": streams}]}}


@pytest.mark.parametrize("clock_offset", [0, -3_600])
@pytest.mark.parametrize("case", CASES)
def test_direction_and_time_of_a_stop(tmp_path, case, clock_offset):
    audio, seconds = CASES[case]
    call = Call(MediaProxy(tmp_path), sdp(4000) + audio.get("attribute", ""))
    call.set_up()
    start = call.proxy.world.worker.wall + clock_offset
    call.proxy.wait(60)
    tags = party("alice2", start, **audio) | party("bob", start, 60, 3_000)
    call.relay.delete_result = {"created": start, "last signal": start, "tags": tags}
    cdr = call.hang_up_and_get_cdr()
    found = cdr.get("cause"), cdr["media"].get("stopped"), call.proxy.world.count("sipherd:media_one_way")
    assert found == ((None, None, 0) if seconds is None else ("one_way_audio", {"caller": seconds}, 1))
