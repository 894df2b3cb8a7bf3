from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from proxy.shm.location_table import LocationTable


@pytest.fixture(scope="module")
def small_files() -> Iterator[None]:
    """Lower the minimum table size to 2 MB, for tests that copy many table files."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("proxy.shm.attach._MIN_TABLE_BYTES", 2 << 20)
        yield


@pytest.fixture
def make_table(tmp_path: Path) -> Iterator[Callable[..., LocationTable]]:
    """Yield a factory for location tables in temporary files, closed after the test."""
    tables: list[LocationTable] = []

    def make(aors: int = 64, **options: int) -> LocationTable:
        path = str(tmp_path / f"location-{len(tables)}.shm")
        tables.append(LocationTable.create(path, aors, seed=7, **options))
        return tables[-1]

    yield make
    for table in tables:
        table.close()


@pytest.fixture
def table(make_table: Callable[..., LocationTable]) -> LocationTable:
    return make_table()
