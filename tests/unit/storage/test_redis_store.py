"""The Redis store against a real Redis server, without a node."""

from __future__ import annotations

from unittest.mock import Mock

import pytest
import redis

from loadtests.nodes.servers import wait_for
from proxy.errors import SipherdError
from tests.support.storage.redis_fixture import redis_server  # noqa: F401
from tests.support.storage.sharing import LOG
from workers.storage import setup
from workers.storage.documents import DOCUMENT_JSON_PREFIX, LocationDocument
from workers.storage.record_store import ConditionalDocumentWrite
from workers.storage.redis_store import REDIS_READ_BATCH_SIZE, Store, open_store_client

FAR_EXPIRY = 4_000_000_000


def document(number: int, ends_at: int = 0) -> LocationDocument:
    version = b"%032d" % number
    return LocationDocument(version, DOCUMENT_JSON_PREFIX + version, ends_at)


def assert_client_fails_fast(url: str) -> None:
    """Check that a Redis client has short timeouts and does not retry."""
    with open_store_client(url) as client:
        own = client.connection
        assert (own.socket_connect_timeout, own.socket_timeout) == (2, 4), (
            "longer timeouts would look like a hung process"
        )
        command = Mock(side_effect=redis.ConnectionError)
        with pytest.raises(redis.ConnectionError):
            own.retry.call_with_retry(command, Mock())
        assert command.call_count == 1, "no retries, because a failover may have happened"


@pytest.mark.slow
def test_more_documents_than_one_batch_are_written_scanned_and_announced(redis_server):  # noqa: F811
    store, url = Store(redis_server.database_url(), LOG), redis_server.database_url()
    assert setup.create_tables(url) == setup.upgrade_tables(url) == []
    assert store.probe() == ""
    assert store.connect() == redis_server.run_admin_command("INFO")["run_id"]
    documents = {b"u%d" % n: document(n, FAR_EXPIRY * (n == 1)) for n in range(REDIS_READ_BATCH_SIZE + 200)}
    assert store.compare_and_set([ConditionalDocumentWrite(aor, b"", each) for aor, each in documents.items()]) == {}
    redis_server.run_admin_command("HSET", "sipherd:location:odd", "a", "b")
    assert store.read_location_documents([b"u7", b"nobody", b"odd"]) == [document(7).json_text, b"", b""]
    lasts = [redis_server.run_admin_command("TTL", f"sipherd:location:u{n}") for n in (0, 1)]
    assert lasts[0] == -1 < lasts[1]

    first, cursor = store.scan_aors("")
    rest, cursor = store.scan_aors(cursor)
    assert ({*first, *rest}, cursor) == ({*documents, b"odd"}, "")
    changes = store.read_change_feed("0-0")
    more = store.read_change_feed(changes.next_read_position)
    assert [*changes.versions_by_aor.items(), *more.versions_by_aor.items()] == [
        (aor, each.version) for aor, each in documents.items()
    ]
    assert (changes.has_no_gaps, more.has_no_gaps, more.next_read_position) == (
        True,
        True,
        store.change_feed_end_position(),
    )
    assert store.last_write_time() == int(more.next_read_position.split("-")[0])
    assert not store.read_change_feed("1-0").has_no_gaps

    stale = [ConditionalDocumentWrite(aor, document(2).version, document(9)) for aor in (b"u2", b"u3", b"nobody")]
    assert store.compare_and_set(stale) == {b"u3": document(3).json_text, b"nobody": b""}
    assert store.read_change_feed(more.next_read_position).versions_by_aor == {b"u2": document(9).version}

    assert_client_fails_fast(url)
    store.close()
    wait_for(lambda: redis_server.run_admin_command("INFO")["connected_clients"] == 1)
    redis_server.run_admin_command("REPLICAOF", "127.0.0.1", redis_server.port)
    message = f"it is a read-only replica of 127.0.0.1:{redis_server.port}"
    assert store.probe() == message
    with pytest.raises(SipherdError) as rejected:
        setup.check_database(url)
    assert str(rejected.value) == f"redis://:***@127.0.0.1:{redis_server.port}/0: {message}."
