"""The user directory's queries work on each kind of database."""

from __future__ import annotations

from contextlib import closing
from unittest.mock import Mock

from sqlalchemy import insert

from proxy.features.auth.directory_records import PROFILE_RECORD, Profile
from proxy.storage import schema
from workers.storage.database import Database
from workers.storage.directory_rows import read_named_rows


def test_profile_has_the_oldest_public_number_in_each_domain(url):
    aliases = [("21", "a"), ("reception", "a"), ("4930333", "a"), ("+49301", "a"), ("+49303", "b"), ("+49302", "b")]
    rows = [{"alias_username": x, "alias_domain": domain, "username": "pbx", "domain": domain} for x, domain in aliases]
    with closing(Database(url, Mock())) as database:
        database.run_in_transaction(lambda connection: connection.execute(insert(schema.dbaliases_table), rows))
        for domain, numbers in ((None, {"a": "4930333", "b": "+49303"}), ("b", {"b": "+49303"})):
            found = {row.domain: row.value for row in read_named_rows(database, PROFILE_RECORD, ["pbx"], domain)}
            assert found == {each: Profile(number, "").encode() for each, number in numbers.items()}
