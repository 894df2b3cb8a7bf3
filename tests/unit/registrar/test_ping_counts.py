"""The table of outstanding NAT keepalives behaves like a dictionary."""

from random import Random

import pytest

from proxy.registrar.ping_counts import PingCounts


@pytest.mark.parametrize("id_count", [1, 40, 3_000])
def test_counts_match_a_dictionary_through_growth_and_removal(id_count):
    random, counts, expected = Random(id_count), PingCounts(), {}
    ids = [0, 0xFFFF_FFFF, *(random.getrandbits(32) for _ in range(id_count))]
    for ping_id in random.choices(ids, k=20_000):
        if random.random() < 0.6:
            expected[ping_id] = random.randint(1, 100_000)
            counts.put(ping_id, expected[ping_id])
        else:
            assert counts.pop(ping_id) == expected.pop(ping_id, 0)
    assert [counts.pop(ping_id) for ping_id in ids] == [expected.get(ping_id, 0) for ping_id in ids]
