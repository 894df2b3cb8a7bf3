"""The LEASE frame. The decisions are tested with whole nodes, in tests/simulation/nodes."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from proxy.cluster.lease.messages import Claim, LeaseMessage, LeaseRole
from proxy.errors import BadClusterFrame

U32, U64 = st.integers(0, 2**32 - 1), st.integers(0, 2**64 - 1)
CLAIMS = st.builds(Claim, st.sampled_from(LeaseRole), st.integers(0, 65_535), U64, U64)
MESSAGES = st.builds(
    LeaseMessage,
    *(U64, U64, st.dictionaries(st.text("abc-_09", min_size=1, max_size=32), CLAIMS, max_size=4)),
    *(*[st.booleans()] * 4, st.integers(0, 2), U32, U32),
)


@given(MESSAGES, st.binary(max_size=8))
def test_message_survives_fields_that_a_later_version_appends(message, appended):
    assert LeaseMessage.decode(message.encode() + appended) == message


def test_format_is_fixed_and_every_truncation_is_rejected():
    body = LeaseMessage(1, 2, {"vip": Claim(LeaseRole.HOLDING, 4, 5, 6)}, True, True, False, False, 2, 7, 8).encode()
    assert body.hex() == (
        "0100000000000000 0200000000000000 03 02 07000000 08000000 01"
        "0600000000000000 0500000000000000 0400 03 03 766970"
    ).replace(" ", "")
    for length in range(len(body)):
        with pytest.raises(BadClusterFrame):
            LeaseMessage.decode(body[:length])
