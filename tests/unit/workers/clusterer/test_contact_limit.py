"""`max_contacts` also holds for an AoR whose bindings were accepted by two nodes."""

from __future__ import annotations

import time

import pytest

from proxy.cluster.store import RecordExpiryCutoffs
from proxy.registrar.binding import Binding, decode_bindings, encode_bindings
from proxy.registrar.commit import commit_location_record
from proxy.shm.table_ids import LOCATION_TABLE_ID
from tests.support.workers.changed_settings import with_setting
from workers.clusterer.table_adapters import open_replicated_table_store

AOR = b"alice@example.com"


def record(node: int, ages: list[int]) -> bytes:
    """Return a location record with bindings that were registered so many seconds ago."""
    now, bindings = int(time.time()), []
    for age in ages:
        binding = Binding(b"sip:%d@192.0.2.1" % age, b"call", 1)
        binding.origin_node, binding.modified_at, binding.expires_at = node, now - age, now + 600
        binding.replication_version = (now - age) * 1_000 << 16
        bindings.append(binding)
    return encode_bindings(bindings)


@pytest.mark.parametrize("is_swapped", [False, True])
@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        ([1, 4, 5], [2, 3, 6], [1, 2, 3]),
        ([1], [2, 3], [1, 2, 3]),
        ([1, 3, 4, 5], [2], [1, 2, 3, 4]),  # an operator has exceeded the limit on purpose
    ],
)
def test_both_nodes_keep_the_newest_contacts(context, first, second, expected, is_swapped):
    context.config = with_setting(context.config, "registrar", "max_contacts", 3)
    records = [record(1, first), record(2, second)]
    local, remote = reversed(records) if is_swapped else records
    assert commit_location_record(context.tables.location, AOR, 0, local)
    store = open_replicated_table_store(context, ["location"])
    now = int(time.time())
    for _ in range(2):  # the tombstones keep a repeated record from bringing the surplus back
        store.merge_peer_record(LOCATION_TABLE_ID, AOR, remote, RecordExpiryCutoffs(7, now, 0, 0))
        stored = decode_bindings(context.tables.location.read(AOR))
        live = sorted(binding.contact for binding in stored if binding.is_live(now))
        assert live == [b"sip:%d@192.0.2.1" % age for age in expected]
    assert store.has_read_all_changes == (len(expected) == len(first + second)), "a removal must be replicated"
