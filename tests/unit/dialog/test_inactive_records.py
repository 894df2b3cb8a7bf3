"""The scan that skips the calls in progress."""

from __future__ import annotations

from functools import partial
from random import Random

from proxy.dialog.encoding.decoded import DialogRecord, LegRecord, encode_dialog_record
from proxy.dialog.encoding.inactive_records import scan_inactive_records
from proxy.dialog.states import DialogState
from proxy.shm.batch_scan import iter_batches
from tests.support.calls.world import World
from workers.settings.storage import DialogSettings


def test_scan_finds_every_inactive_record_and_copies_few_others(tmp_path):
    store, random = (
        World(tmp_path, dialogs=DialogSettings(enabled=True, capacity=20_000)).worker.dialog_tracker.store,
        Random(1),
    )
    states = {b"%d\0a" % n: random.choice([*DialogState, *[DialogState.CONFIRMED] * 50]) for n in range(5_000)}
    for key, state in states.items():
        store.commit_record(key, 0, encode_dialog_record(DialogRecord(key, state=state, caller=LegRecord(b"a"))))
    found = [key for rows in iter_batches(partial(scan_inactive_records, store.table), 500) for key, _ in rows]
    expected = {key for key, state in states.items() if state not in (DialogState.CONFIRMED, DialogState.CONFIRMED_NA)}
    assert expected <= set(found)
    assert len(set(found)) == len(found) < 1.5 * len(expected)
