"""The Redis store against a real Redis server, without a node."""

from __future__ import annotations

import pytest

from loadtests.nodes.servers import wait_for
from proxy.errors import SipherdError
from tests.storage.conftest import redis_server  # noqa: F401
from tests.unit.storage.sharing import LOG
from workers.storage import setup
from workers.storage.documents import BEGINS, Document
from workers.storage.record_store import Replacement
from workers.storage.redis_store import AT_ONCE, Store, open_client

FAR = 4_000_000_000


def document(number: int, ends_at: int = 0) -> Document:
    version = b"%032d" % number
    return Document(version, BEGINS + version, ends_at)


def test_more_documents_than_one_batch_are_written_scanned_and_announced(redis_server):  # noqa: F811
    store, url = Store(redis_server.address(), LOG), redis_server.address()
    assert setup.create(url) == setup.upgrade(url) == []
    assert (store.knock(), store.connect()) == ("", redis_server.do("INFO")["run_id"])
    known = {b"u%d" % n: document(n, FAR * (n == 1)) for n in range(AT_ONCE + 200)}
    assert store.replace([Replacement(aor, b"", each) for aor, each in known.items()]) == {}
    redis_server.do("HSET", "sipherd:location:odd", "a", "b")
    assert store.read([b"u7", b"nobody", b"odd"]) == [document(7).text, b"", b""]
    lasts = [redis_server.do("TTL", f"sipherd:location:u{n}") for n in (0, 1)]
    assert lasts[0] == -1 < lasts[1]

    first, cursor = store.scan("")
    rest, cursor = store.scan(cursor)
    assert ({*first, *rest}, cursor) == ({*known, b"odd"}, "")
    news = store.news("0-0")
    more = store.news(news.place)
    assert [*news.versions.items(), *more.versions.items()] == [
        (aor, each.version) for aor, each in known.items()
    ]
    assert (news.has_all, more.has_all, more.place) == (True, True, store.place())
    assert store.written_at() == int(more.place.split("-")[0])
    assert not store.news("1-0").has_all

    stale = [
        Replacement(aor, document(2).version, document(9)) for aor in (b"u2", b"u3", b"nobody")
    ]
    assert store.replace(stale) == {b"u3": document(3).text, b"nobody": b""}
    assert store.news(more.place).versions == {b"u2": document(9).version}

    with open_client(url) as client:
        own = client.connection
        assert (own.socket_connect_timeout, own.socket_timeout) == (2, 4), "or it is taken for hung"
        assert own.retry.get_retries() == 0, "another server may be there by then"
    store.close()
    wait_for(lambda: redis_server.do("INFO")["connected_clients"] == 1)
    redis_server.do("REPLICAOF", "127.0.0.1", redis_server.port)
    words = f"it is a read-only replica of 127.0.0.1:{redis_server.port}"
    assert store.knock() == words
    with pytest.raises(SipherdError) as refusal:
        setup.check(url)
    assert str(refusal.value) == f"redis://:***@127.0.0.1:{redis_server.port}/0: {words}."
