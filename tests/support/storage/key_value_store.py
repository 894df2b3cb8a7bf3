"""A fake key-value store with a primary and a lagging replica."""

from __future__ import annotations

import random
import time
from collections.abc import Sequence

from proxy.registrar.binding import Binding, encode_bindings
from tests.support.storage.sharing import LOG
from workers.storage.documents import compute_location_document_version, encode_location_document, read_document_version
from workers.storage.record_store import ChangeFeedBatch, ConditionalDocumentWrite, KeyValueLocationStore

ALICE = b"alice@example.com"


class Contents:
    """The data of one store server; a copy of it is a replica."""

    def __init__(self, other: Contents | None = None) -> None:
        self.documents = {} if other is None else dict(other.documents)
        self.written = [] if other is None else list(other.written)
        self.run_id = str(random.random())


class Server:
    """A fake store: the current primary and a lagging replica."""

    def __init__(self) -> None:
        self.primary = Contents()
        self.replica = Contents()

    def replicate(self) -> None:
        self.replica = Contents(self.primary)

    def fail_over(self) -> None:
        self.primary = Contents(self.replica)


class MemoryStore(KeyValueLocationStore):
    """One node's connection to the fake store."""

    unavailable_exceptions = (ConnectionError,)

    def __init__(self, server: Server) -> None:
        super().__init__("redis://memory", LOG)
        self.server = server
        self.is_cut = False
        self.loses_responses = False
        self.has_complete_feed = True  # False if the change log has lost entries
        self.max_feed_entries = 1_000
        self.connected_to: Contents | None = None

    def is_available(self) -> bool:
        return True

    def connect(self) -> str:
        self.connected_to = self.server.primary
        self.contents()
        return self.connected_to.run_id

    def disconnect(self) -> None:
        self.connected_to = None

    def contents(self) -> Contents:
        if self.is_cut or self.connected_to is not self.server.primary:
            raise ConnectionError("cut off")
        return self.server.primary

    def compare_and_set(self, changes: Sequence[ConditionalDocumentWrite]) -> dict[bytes, bytes]:
        contents, conflicts = self.contents(), {}
        for aor, expected_version, document in changes:
            current = contents.documents.get(aor, b"")
            if read_document_version(current) == expected_version:
                contents.documents[aor] = document.json_text
                contents.written.append((aor, document.version))
            else:
                conflicts[aor] = current
        if self.loses_responses:
            self.loses_responses = False
            raise ConnectionError("no answer")
        return conflicts

    def read_location_documents(self, aors: Sequence[bytes]) -> list[bytes]:
        return [self.contents().documents.get(aor, b"") for aor in aors]

    def scan_aors(self, cursor: str) -> tuple[list[bytes], str]:
        keys, start = sorted(self.contents().documents), int(cursor or 0)
        return keys[start : start + 2], str(start + 2) if start + 2 < len(keys) else ""

    def change_feed_end_position(self) -> str:
        return str(len(self.contents().written))

    def last_write_time(self) -> int:
        return len(self.contents().written)

    def read_change_feed(self, feed_position: str) -> ChangeFeedBatch:
        written = self.contents().written[: int(feed_position) + self.max_feed_entries]
        changes = dict(written[int(feed_position) :]) if self.has_complete_feed else {}
        return ChangeFeedBatch(changes, str(len(written)), self.has_complete_feed)

    @classmethod
    def find_unsafe_server_settings(cls, url: str) -> list[str]:
        return []

    def probe(self) -> str:
        return ""


def contact(name: bytes, age_s: int, left_s: int, flags: int = 0) -> Binding:
    """Return a binding that another node changed `age_s` seconds ago."""
    binding, now = Binding(b"sip:%b@192.0.2.7" % name, b"1"), int(time.time())
    binding.replication_version, binding.origin_node, binding.flags = ((now - age_s) * 65_536_000, 2, flags)
    binding.modified_at, binding.expires_at = now - age_s, now + left_s
    return binding


def put(server: Server, *bindings: Binding, key: bytes = ALICE) -> None:
    """Write a document to the store as another node would."""
    record = encode_bindings([*bindings])
    document = encode_location_document(record, compute_location_document_version(record), 7_200)
    server.primary.documents[key] = document.json_text
    server.primary.written.append((key, document.version))
