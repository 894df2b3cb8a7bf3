"""Paged reading of subscribers from each kind of database."""

from __future__ import annotations

from sqlalchemy import text

from proxy.features.auth.result_cache import UserCache
from proxy.shm.query_cache_table import QueryCacheTable
from proxy.storage.schema import subscriber_table
from tests.support.storage.sharing import LOG
from workers.storage.database import Database
from workers.storage.subscriber_preload import _UNAMBIGUOUS_SUBSCRIBERS
from workers.storage.user_pages import AFTER_LAST_ROW, BEFORE_FIRST_ROW, UserTableCopier


def test_each_read_of_a_page_sees_the_current_rows(url, engine, tmp_path, monkeypatch):
    monkeypatch.setattr("workers.storage.user_pages.ROWS_PER_PAGE", 2)
    database, table = Database(url, LOG), QueryCacheTable.create(str(tmp_path / "cache"), 64)
    cache = UserCache(table, ttl=9, negative_ttl=9, max_age_while_db_down_s=9)
    copier = UserTableCopier(
        database, cache, _UNAMBIGUOUS_SUBSCRIBERS, subscriber_table.c.id, lambda _, row: (row[1].encode(), b"found")
    )
    for statement, expected in (
        ("INSERT INTO subscriber (username, domain) VALUES ('a', 'x'), ('b', ''), ('c', 'x')", [b"a", b"b", b"c"]),
        ("DELETE FROM subscriber WHERE username = 'a'", [b"b", b"c"]),
    ):
        with engine.begin() as connection:
            connection.execute(text(statement))
        assert copier.copy_page(copier.copy_page(BEFORE_FIRST_ROW, 99, 99, 99), 99, 99, 99) == AFTER_LAST_ROW
        assert sorted(key for key, _ in table.scan(0, 99)[0]) == expected
    database.close()
