"""The LEASE frame. The decisions are tested with whole nodes, in tests/simulation/nodes."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from proxy.cluster.lease.messages import Claim, LeaseMessage, LeaseRole, LinkReport
from proxy.errors import BadClusterFrame, UnsupportedPeerVersion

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
BODY_OF_VERSION_1_3 = BODY_OF_VERSION_1_2 + bytes.fromhex("02 02 07000000 08000000 01 09000000")


def make_message(link):
    return LeaseMessage(1, 2, {"vip": Claim(LeaseRole.HOLDING, 4, 5, 6, link)}, True, True, False)


@given(MESSAGES, st.binary(max_size=8))
def test_message_survives_fields_that_a_later_version_appends(message, appended):
    assert LeaseMessage.decode(message.encode() + appended) == message


def test_format_is_that_of_release_1_4_and_every_truncation_is_rejected():
    message = make_message(LinkReport(2, 2, 7, 8, 1, 9))
    body = BODY_OF_VERSION_1_3 + bytes(2)
    assert LeaseMessage.decode(body) == message
    assert message.encode() == body[:17] + bytes(9) + body[26:]
    for length in range(len(body)):
        with pytest.raises(BadClusterFrame):
            LeaseMessage.decode(body[:length])


@pytest.mark.parametrize(("body", "version"), [(BODY_OF_VERSION_1_2, "1.2"), (BODY_OF_VERSION_1_3, "1.3")])
def test_older_release_is_rejected_by_name(body, version):
    with pytest.raises(UnsupportedPeerVersion, match=version):
        LeaseMessage.decode(body)
