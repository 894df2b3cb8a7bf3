"""Paged reading of subscribers, used when many are being looked up individually."""

from __future__ import annotations

from sqlalchemy import text

from tests.support.storage.sharing import LOG
from workers.storage.database import Database
from workers.storage.subscriber_preload import (
    _COUNT_SUBSCRIBERS,
    _SELECT_SUBSCRIBER_BATCH,
    ROWS_PER_PAGE,
)


def test_subscribers_are_paged_in_row_order(url, engine):
    with engine.begin() as connection:
        insert = text("INSERT INTO subscriber (username, domain) VALUES (:name, 'example.com')")
        connection.execute(insert, [{"name": f"u{number}"} for number in range(ROWS_PER_PAGE + 1)])
    database = Database(url, LOG)
    assert database.fetch_rows(_COUNT_SUBSCRIBERS) == [(ROWS_PER_PAGE + 1,)]
    first = database.fetch_rows(_SELECT_SUBSCRIBER_BATCH, after=0)
    assert [row.username for row in database.fetch_rows(_SELECT_SUBSCRIBER_BATCH, after=first[-1].id)] == [
        f"u{ROWS_PER_PAGE}"
    ]
    assert len(first) == ROWS_PER_PAGE
    database.close()
