"""The same users, numbers and settings in MariaDB for the tutorial's service on sipherd and on Kamailio."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from loadtests.databases.mariadb import MariaDb
from loadtests.nodes.servers import DOMAIN, PASSWORD

_ROWS_PER_STATEMENT: Final = 10_000
_USERS_PER_ALIAS: Final = 10
_USERS_PER_CHANGED_USER: Final = 5  # the others have only the defaults
KAMAILIO_SCHEMA_DIR: Final = "usr/share/kamailio/mysql"
# Kamailio's `dialplan`, as (dpid, priority, match, replacement, attribute). 1 converts to E.164, and 2 classifies.
_DIAL_PLAN: Final = (
    (1, 1, r"^(\+[1-9][0-9]{5,14})$", r"\1", ""),
    (1, 2, r"^0([1-9][0-9]{4,})$", r"+49\1", ""),
    (1, 3, r"^00([1-9][0-9]{5,14})$", r"+\1", ""),
    (1, 4, r"^([2-9][0-9]{4,})$", r"+4930\1", ""),
    (2, 1, r"^\+49(900|137|118|10)", "", "premium;200"),
    (2, 2, r"^\+491[5-7]", "", "mobile;5"),
    (2, 3, r"^\+49[0-9]{4,13}$", "", "national;1"),
    (2, 4, r"^(115|11611[167]|116123)$", "", "national;1"),
    (2, 5, r"^\+(808|87[08]|88[1238]|979)", "", "satellite;800"),
    (2, 6, r"^\+[0-9]{6,15}$", "", "international;20"),
)


def fill_sipherd_database(server: MariaDb, database: str, users: Sequence[str], has_service: bool) -> None:
    """Create sipherd's tables and the users. With `has_service`, some users get settings and a second number."""
    server.prepare_empty_database(database)
    settings = choose_settings(users if has_service else ())
    rows = [
        (user, DOMAIN, _ha1("md5", user), _ha1("sha256", user), json.dumps(settings[user]) if user in settings else "")
        for user in users
    ]
    _insert(server, database, "subscriber (username, domain, ha1, ha1_sha256, settings)", rows)
    _insert_aliases(server, database, users if has_service else ())
    _grant_access(server, database)


def fill_kamailio_database(server: MariaDb, database: str, users: Sequence[str], root: Path = Path("/")) -> None:
    """Create the tables of the Kamailio that is installed under `root`, with the same data and a dial plan."""
    if not (root / KAMAILIO_SCHEMA_DIR).is_dir():
        raise SystemExit(f"{root / KAMAILIO_SCHEMA_DIR} is missing: install Debian's package kamailio-mysql-modules.")
    server.create_database(database)
    for module in ("standard", "auth_db", "usrloc", "alias_db", "avpops", "dialplan"):
        server.execute_sql((root / KAMAILIO_SCHEMA_DIR / f"{module}-create.sql").read_text(), database)
    _insert(server, database, "subscriber (username, domain, ha1)", [(u, DOMAIN, _ha1("md5", u)) for u in users])
    preferences = [
        (user, DOMAIN, name, int(isinstance(value, int)), str(value))
        for user, settings in choose_settings(users).items()
        for name, value in settings.items()
    ]
    _insert(server, database, "usr_preferences (username, domain, attribute, type, value)", preferences)
    _insert_aliases(server, database, users)
    rules = [(dpid, pr, 1, match, 0, match if new else "", new, attrs) for dpid, pr, match, new, attrs in _DIAL_PLAN]
    _insert(server, database, "dialplan (dpid, pr, match_op, match_exp, match_len, subst_exp, repl_exp, attrs)", rules)
    _grant_access(server, database)


def build_database_url(server: MariaDb, database: str) -> str:
    """Return a URL for both servers. Kamailio does not decode it, so the usual password would not work."""
    return f"mysql://load:{PASSWORD}@127.0.0.1:{server.port}/{database}"


def choose_settings(users: Sequence[str]) -> Mapping[str, Mapping[str, str | int]]:
    """Return the settings of those users who have changed some."""
    return {
        user: {"forward_busy": f"+49151{number:08}", "ring_seconds": 30, "call_limit": 4}
        for number, user in enumerate(users[::_USERS_PER_CHANGED_USER])
    }


def _insert_aliases(server: MariaDb, database: str, users: Sequence[str]) -> None:
    rows = [(f"+4940{user[3:]}", DOMAIN, user, DOMAIN) for user in users[::_USERS_PER_ALIAS]]
    _insert(server, database, "dbaliases (alias_username, alias_domain, username, domain)", rows)


def _ha1(algorithm: str, user: str) -> str:
    return hashlib.new(algorithm, f"{user}:{DOMAIN}:{PASSWORD}".encode()).hexdigest()


def _insert(server: MariaDb, database: str, table: str, rows: Sequence[tuple[str | int, ...]]) -> None:
    for start in range(0, len(rows), _ROWS_PER_STATEMENT):
        values = ",".join(map(repr, rows[start : start + _ROWS_PER_STATEMENT]))
        server.execute_sql(f"INSERT INTO {table} VALUES {values}", database)


def _grant_access(server: MariaDb, database: str) -> None:
    server.execute_sql(f"GRANT ALL ON {database}.* TO 'load'@'127.0.0.1' IDENTIFIED BY '{PASSWORD}'")
