"""Dialog IDs, which must be compatible with OpenSIPS, and the lists of dialog values."""

from __future__ import annotations

import struct

import pytest

from proxy.errors import CorruptRecord
from proxy.shm.dialog_table import DialogTable
from proxy.shm.named_values import decode_pairs, encode_pairs
from proxy.shm.opensips_hash import cluster_wide_dialog_id, opensips_hash


def test_dialog_ids_are_unique_and_hashed_as_in_opensips(tmp_path):
    """Two nodes use the same counter values in separate series; a row has 31 bits for both."""
    table = DialogTable.create(str(tmp_path / "dialogs"), 64)
    dids = [
        struct.pack("<Q", count) + series.to_bytes(6, "big") + b"zz"
        for count in range(99)
        for series in (1, 2, 1 << 40)
    ]
    assert table.to_opensips_id(dids[0], b"c1@x") == cluster_wide_dialog_id(dids[0], 7) == dids[0], (
        "the same IDs as in 0.1.0"
    )
    table.set_opensips_hash_size(4_096)
    opensips_ids = [table.to_opensips_id(did, b"c1@x") for did in dids]
    numbers, entries = zip(*map(struct.Struct("<II").unpack_from, opensips_ids), strict=True)
    assert (len({*numbers}), max(numbers) >> 31) == (len(dids), 0)
    assert {*entries} == {1 << 31 | opensips_hash(b"c1@x") % 4_096}
    assert [opensips_id[8:] for opensips_id in opensips_ids] == [did[8:] for did in dids]
    assert cluster_wide_dialog_id(opensips_ids[0], 0xFFFF_FFFF) == b"\xff\xff\xff\x7f" + opensips_ids[0][4:]
    table.close()


def test_value_list_rejects_names_and_values_that_are_too_long():
    longest = [(b"n" * 255, b"v" * 65_535)]
    assert decode_pairs(encode_pairs(longest)) == longest
    for pair in ((b"n" * 256, b""), (b"n", b"v" * 65_536)):
        with pytest.raises(CorruptRecord, match="more than 255"):
            encode_pairs([pair])
