"""Checks that a node has the operator's own tables of `[cluster] provisioned`, before it is restarted for them."""

from __future__ import annotations

from sqlalchemy import inspect

from proxy.errors import SipherdError
from proxy.storage.provisioned import (
    DEFAULT_REPLICATED_TABLES,
    DIALPLAN_TABLE,
    OWN_REPLICATED_TABLES,
    list_replicated_tables,
)
from workers.settings.sections import Config
from workers.storage.setup import find_readable_database_url, read_database


def describe_missing_tables(config: Config) -> list[str]:
    """Return an error for each table that the node's database lacks, or for a database that cannot be read."""
    standard_tables = {*DEFAULT_REPLICATED_TABLES, DIALPLAN_TABLE, *OWN_REPLICATED_TABLES}
    names = set(list_replicated_tables(config.cluster.provisioned)) - standard_tables
    if not (names and config.storage.sql_urls):
        return []
    try:
        url = find_readable_database_url(config.storage.sql_urls)
        missing = read_database(url, lambda each: [name for name in sorted(names) if not inspect(each).has_table(name)])
    except SipherdError as error:
        return [str(error)]
    return [f"its database lacks the table {name} of [cluster] provisioned: create it first" for name in missing]
