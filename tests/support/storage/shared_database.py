"""Connects simulated nodes to one SQL database."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

from tests.support.storage.sharing import LOG, Connect, Network
from workers.storage.circuit_breaker import DatabaseUnavailable
from workers.storage.database import Database
from workers.storage.location_mirror import LocationSqlMirror
from workers.storage.setup import create_tables


class CutDatabase(Database):
    """A database whose connection can be cut."""

    is_cut = False

    def run_in_transaction(self, operation: Any, read_only: bool = False) -> Any:
        if self.is_cut:
            raise DatabaseUnavailable("cut off")
        return super().run_in_transaction(operation, read_only)


def rows_in(url: str) -> Connect:
    """Return a connect function for nodes that share the SQL database at `url`."""

    def connect(context: Any) -> tuple[CutDatabase, LocationSqlMirror]:
        database = CutDatabase(url, LOG)
        return database, LocationSqlMirror(context, database)

    return connect


def network_on(url: str, tmp_path: Path, seed: int = 1, through: bool = True) -> Network:
    create_tables(url)
    return Network(rows_in(url), tmp_path, random.Random(seed), through)
