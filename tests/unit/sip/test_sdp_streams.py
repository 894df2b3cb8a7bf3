"""Any SDP, once fitted into a receiver's session, is a valid offer or answer there."""

from itertools import product

import pytest

from proxy.sip.sdp_streams import MAX_STREAMS, fit_streams, outline_streams
from tests.support.media.offer_answer import ANSWERS_TO, answer_violations, offer_violations, streams_of

LAYOUTS = ["audio", "audio video", "video audio", "audio video video", "audio -video", "-audio audio"]


def sdp(layout: str, port: int, direction: str = "sendrecv") -> bytes:
    """Build an SDP; a minus marks a rejected stream."""
    sections = [
        f"m={kind.lstrip('-')} {port * kind.isalpha()} RTP/AVP 96\r\na=mid:{mid}\r\n"
        for mid, kind in enumerate(layout.split())
    ]
    return f"v=0\r\nc=IN IP4 192.0.2.1\r\na={direction}\r\n{''.join(sections)}".encode()


@pytest.mark.parametrize("own_layout", LAYOUTS)
def test_fitted_sdp_is_valid(own_layout):
    for layout, own_direction, direction in product(LAYOUTS, ANSWERS_TO, ANSWERS_TO):
        own, other = sdp(own_layout, 4000, own_direction), sdp(layout, 6000, direction)
        offer, answer = (fit_streams(other, outline_streams(own), is_answer) for is_answer in (False, True))
        assert not [*offer_violations(own.decode(), offer.decode()), *answer_violations(own.decode(), answer.decode())]
        assert offer.count(b" 6000 ") == other.count(b" 6000 ")
        assert b"m=audio 6000 " in answer
        mids = [stream.mid for stream in streams_of(offer.decode())]
        assert len({*mids}) == len(mids)
        assert (fit_streams(offer, own, False), fit_streams(answer, own, True)) == (offer, answer)


@pytest.mark.parametrize(
    "text", [b"", b"m=audio", b"v=0\r\nm=\r\n", sdp("video " * (MAX_STREAMS + 1), 6000), sdp("image", 6000)]
)
def test_malformed_sdp_and_a_switch_to_fax_pass_unchanged(text):
    assert fit_streams(text, sdp("audio", 4000), is_answer=False) == text
