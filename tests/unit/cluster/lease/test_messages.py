"""The LEASE frame. The decisions are tested with whole nodes, in tests/simulation/nodes."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from proxy.cluster.lease.messages import Claim, LeaseMessage, LeaseRole, LinkReport
from proxy.errors import BadClusterFrame

AGES, U64 = st.integers(0, 2**32 - 2), st.integers(0, 2**64 - 1)
LINKS = st.builds(LinkReport, st.integers(0, 2), st.integers(0, 2), AGES, AGES, st.integers(0, 7), AGES)
CLAIMS = st.builds(Claim, st.sampled_from(LeaseRole), st.integers(0, 65_535), U64, U64, LINKS, st.integers(0, 65_535))
MESSAGES = st.builds(
    LeaseMessage,
    *(U64, U64, st.dictionaries(st.text("abc-_09", min_size=1, max_size=32), CLAIMS, max_size=4)),
    *[st.booleans()] * 3,
)
BODY_OF_VERSION_1_2 = bytes.fromhex(
    "0100000000000000 0200000000000000 03 02 07000000 08000000 01 0600000000000000 0500000000000000 0400 03 03 766970"
)


def make_message(link):
    return LeaseMessage(1, 2, {"vip": Claim(LeaseRole.HOLDING, 4, 5, 6, link)}, True, True, False)


@given(MESSAGES, st.binary(max_size=8))
def test_message_survives_fields_that_a_later_version_appends(message, appended):
    assert LeaseMessage.decode(message.encode() + appended) == message


def test_format_is_fixed_and_every_truncation_is_rejected():
    body = make_message(LinkReport(2, 2, 7, 8, 1, 9)).encode()
    body_of_version_1_3 = BODY_OF_VERSION_1_2 + bytes.fromhex("02 02 07000000 08000000 01 09000000")
    assert body == body_of_version_1_3 + bytes(2)
    assert LeaseMessage.decode(body_of_version_1_3) == LeaseMessage.decode(body)
    for length in {*range(len(body))} - {len(BODY_OF_VERSION_1_2), len(body_of_version_1_3)}:
        with pytest.raises(BadClusterFrame):
            LeaseMessage.decode(body[:length])


def test_version_1_2_reports_its_router_in_the_header():
    assert LeaseMessage.decode(BODY_OF_VERSION_1_2) == make_message(LinkReport(2, 2, 7, 8, connected_ms=8))
    silent = BODY_OF_VERSION_1_2[:18] + b"\xff" * 8 + BODY_OF_VERSION_1_2[26:]
    assert LeaseMessage.decode(silent) == make_message(LinkReport(expected=2))
    assert make_message(LinkReport(expected=2)).encode().startswith(silent)
