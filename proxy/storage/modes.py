"""Database write modes for registrations and dialogs, under their OpenSIPS names."""

from __future__ import annotations

from typing import Final, Literal

NO_DB: Final = "single-instance-no-db"
WRITE_THROUGH: Final = "single-instance-sql-write-through"
WRITE_BACK: Final = "single-instance-sql-write-back"
FULL_SHARING: Final = "full-sharing-cachedb-cluster"
SQL_ONLY: Final = "sql-only"
# written before the response to a REGISTER is sent
SYNCHRONOUS_WRITE_MODES: Final = frozenset({WRITE_THROUGH, FULL_SHARING})
# the table is in memory and mirrored to a database
MIRRORED_TO_DB_MODES: Final = SYNCHRONOUS_WRITE_MODES | {WRITE_BACK}

LocationMode = Literal[
    "single-instance-no-db",
    "single-instance-sql-write-through",
    "single-instance-sql-write-back",
    "full-sharing-cachedb-cluster",
    "sql-only",
]

# Values of `db_mode` in the OpenSIPS dialog module.
DIALOG_MODE_REALTIME: Final = "realtime"
DIALOG_MODE_DELAYED: Final = "delayed"
DIALOG_MODE_SHUTDOWN: Final = "shutdown"
DIALOG_MODE_NONE: Final = "none"

DialogMode = Literal["none", "realtime", "delayed", "shutdown"]
DatabaseSelectionMode = Literal["failover", "parallel", "round-robin"]
