"""Loss and jitter in the responses of different rtpengine versions."""

import pytest

from proxy.features.media.quality import parse_media_relay_quality_stats

SOURCES_BY_VERSION = {
    "10.5": {b"SSRC": 4711},
    "12.5": {b"ingress SSRCs": [{b"SSRC": 1, b"packets": 2}, {b"SSRC": 4711, b"packets": 7}]},
}


@pytest.mark.parametrize("version", SOURCES_BY_VERSION)
def test_loss_and_jitter_are_those_of_the_main_source(version):
    stream = {b"flags": [b"RTP"], b"stats": {b"packets": 9}, **SOURCES_BY_VERSION[version]}
    reports = {b"1": {b"average MOS": {b"jitter": 99}}, b"4711": {b"average MOS": {b"jitter": 20, b"packet loss": 10}}}
    response = {b"tags": {b"alice": {b"medias": [{b"streams": [stream]}]}}, b"SSRC": reports}
    expected = {"packets": 9, "lost_percent": 10, "jitter_ms": 20}
    assert parse_media_relay_quality_stats(response, b"alice") == {"caller": expected}
