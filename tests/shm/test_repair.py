"""What a check of a table reports, and what the scavenger takes back."""

from __future__ import annotations

import pytest

from proxy.shm.answer_table import AnswerTable
from proxy.shm.attach import FileTable
from proxy.shm.destination_table import DestinationTable
from proxy.shm.dialog_table import DialogTable
from proxy.shm.location_table import LocationTable
from proxy.shm.repair import check
from proxy.shm.script_records import ScriptRecords

pytestmark = pytest.mark.usefixtures("small_files")


@pytest.mark.parametrize(
    "kind", [AnswerTable, DestinationTable, DialogTable, FileTable, LocationTable, ScriptRecords]
)
def test_every_kind_of_table_can_be_checked(tmp_path, kind):
    table = kind.create(str(tmp_path / "table"), 64)
    assert table.commit(b"key", 0, b"payload", 1, 1)
    report = check(table.arena.path)
    assert (report.kind, report.records, report.faults) == (kind.KIND.decode(), 1, [])
    table.close()
