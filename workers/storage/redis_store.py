"""Stores registrations in Redis or a compatible server (Valkey, KeyDB).

`sipherd:location:alice@example.com` holds an AoR's bindings as JSON, and expires with them.

`sipherd:changes` is a stream of the AoRs that were written, for the other nodes.

All writes go through one Lua script, which makes the version check and the write atomic.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import redis

from workers.runtime.logs import Log
from workers.runtime.redis_client import open_redis_client
from workers.storage.documents import DOCUMENT_JSON_PREFIX, DOCUMENT_VERSION_HEX_DIGITS
from workers.storage.record_store import (
    CONNECT_TIMEOUT_S,
    STORE_OPERATION_TIMEOUT_S,
    ChangeFeedBatch,
    ConditionalDocumentWrite,
    KeyValueLocationStore,
    format_store_error,
)

LOCATION_KEY_PREFIX: Final = b"sipherd:location:"
_CHANGE_STREAM_KEY: Final = "sipherd:changes"
# a node that misses more changes than this re-reads everything
_MAX_CHANGE_STREAM_ENTRIES: Final = 100_000
REDIS_READ_BATCH_SIZE: Final = 1_000  # stream entries or keys per request
_STREAM_START_ID: Final = "0-0"
_NOEVICTION_MEMORY_POLICY: Final = "noeviction"

# KEYS: the stream, then one key per change. ARGV: the maximum stream length, then for each change
# the AoR, the expected version, the new version, the expiry time (0: never) and the document.
# Returns the index of each change that found another version, followed by the stored document.
_COMPARE_AND_SET_SCRIPT: Final = f"""
local others = {{}}
for i = 2, #KEYS do
  local at = 2 + (i - 2) * 5
  local found = redis.pcall('GETRANGE', KEYS[i], {len(DOCUMENT_JSON_PREFIX)},
    {len(DOCUMENT_JSON_PREFIX) + DOCUMENT_VERSION_HEX_DIGITS - 1})
  if type(found) ~= 'string' then found = '' end
  if found == ARGV[at + 1] then
    redis.call('XADD', KEYS[1], 'MAXLEN', '~', ARGV[1], '*', ARGV[at], ARGV[at + 2])
    redis.call('SET', KEYS[i], ARGV[at + 4])
    if ARGV[at + 3] ~= '0' then redis.call('EXPIREAT', KEYS[i], ARGV[at + 3]) end
  else
    others[#others + 1] = i - 2
    others[#others + 1] = redis.call('GET', KEYS[i]) or ''
  end
end
return others
"""


class Store(KeyValueLocationStore):
    """The `KeyValueLocationStore` backend for one Redis server."""

    unavailable_exceptions = (redis.RedisError, OSError)

    def __init__(self, url: str, log: Log) -> None:
        super().__init__(url, log)
        self._client: Any = None
        self._compare_and_set_script: Any = None

    def connect(self) -> str:
        """Connect to Redis and return its `run_id`, which changes whenever that server restarts.
        Raise ConnectionError if the server is a replica.
        """
        self._client = open_store_client(self.url)
        self._compare_and_set_script = self._client.register_script(_COMPARE_AND_SET_SCRIPT)
        return _master_run_id(self._client)

    def disconnect(self) -> None:
        """Close the Redis client."""
        client, self._client = self._client, None
        if client is not None:
            client.close()

    def probe(self) -> str:
        """Test that the server is reachable and a master. Return the error, or "" on success."""
        try:
            with open_store_client(self.url) as client:
                _master_run_id(client)
        except self.unavailable_exceptions as error:
            return format_store_error(error)
        return ""

    def compare_and_set(self, changes: Sequence[ConditionalDocumentWrite]) -> dict[bytes, bytes]:
        """Write each AoR's bindings to Redis as a JSON document, provided that the stored document
        has the expected version.

        One Lua script call handles all writes atomically. Return the stored documents of the AoRs
        whose version differed.
        """
        keys: list[Any] = [_CHANGE_STREAM_KEY]
        values: list[Any] = [_MAX_CHANGE_STREAM_ENTRIES]
        for aor, old_version, (version, text, expires_at) in changes:
            keys.append(LOCATION_KEY_PREFIX + aor)
            values += (aor, old_version, version, expires_at, text)
        conflicts = self._compare_and_set_script(keys, values)
        return {changes[index].aor: text for index, text in zip(conflicts[::2], conflicts[1::2], strict=True)}

    def read_location_documents(self, aors: Sequence[bytes]) -> list[bytes]:
        """Return the bindings of each AoR, as the JSON document stored in Redis. The document is
        b"" if the AoR's key is missing or does not hold a string.
        """
        return [item or b"" for item in self._client.mget([LOCATION_KEY_PREFIX + aor for aor in aors])]

    def scan_aors(self, cursor: str) -> tuple[list[bytes], str]:
        """Return the next batch of AoRs and the next cursor, using SCAN."""
        next_cursor, keys = self._client.scan(
            int(cursor or 0), match=LOCATION_KEY_PREFIX + b"*", count=REDIS_READ_BATCH_SIZE
        )
        return [key.removeprefix(LOCATION_KEY_PREFIX) for key in keys], str(next_cursor) if int(next_cursor) else ""

    def change_feed_end_position(self) -> str:
        """Return the id of the last entry in the change stream."""
        last_entries = self._client.xrevrange(_CHANGE_STREAM_KEY, count=1)
        return last_entries[0][0].decode() if last_entries else _STREAM_START_ID

    def last_write_time(self) -> int:
        """Return the time of the last registration write in Redis, in Unix ms; 0 if there was none.

        The time is taken from the ID of the last entry in the change stream.
        """
        return int(self.change_feed_end_position().partition("-")[0])

    def read_change_feed(self, feed_position: str) -> ChangeFeedBatch:
        """Return the next batch of entries after `feed_position` from the Redis stream that logs
        which AoRs were written.

        If the entry at that position has been trimmed from the stream, later ones may be lost too,
        so the batch is marked as incomplete.
        """
        entries = self._client.xrange(_CHANGE_STREAM_KEY, min=feed_position, count=REDIS_READ_BATCH_SIZE + 1)
        is_complete = feed_position == _STREAM_START_ID or bool(entries and entries[0][0].decode() == feed_position)
        versions: dict[bytes, bytes] = {}
        for entry_id, fields in entries:
            if entry_id.decode() != feed_position:
                versions.update(fields)
        return ChangeFeedBatch(versions, entries[-1][0].decode() if entries else _STREAM_START_ID, is_complete)

    @classmethod
    def find_unsafe_server_settings(cls, url: str) -> list[str]:
        """Return a message for each Redis setting that could lose registrations."""
        with open_store_client(url) as client:
            _master_run_id(client)
            return find_unsafe_redis_settings(client.info("everything"))


def open_store_client(url: str) -> Any:
    """Create a client with the timeouts of a location store."""
    return open_redis_client(url, CONNECT_TIMEOUT_S, STORE_OPERATION_TIMEOUT_S)


def _master_run_id(client: Any) -> str:
    """Return the server's run_id. Raise ConnectionError if the server is a replica."""
    info = client.info("replication")
    if info["role"] != "master":
        source = f"{info.get('master_host')}:{info.get('master_port')}"
        raise redis.ConnectionError(f"it is a read-only replica of {source}")
    return str(client.info("server")["run_id"])


def find_unsafe_redis_settings(info: dict[str, Any]) -> list[str]:
    """Return a message for each setting in the INFO output that is unsafe for registrations."""
    messages = []
    policy = str(info.get("maxmemory_policy", _NOEVICTION_MEMORY_POLICY))
    if policy != _NOEVICTION_MEMORY_POLICY:
        messages.append(
            f"maxmemory-policy is {policy}, which can evict registrations: it must be {_NOEVICTION_MEMORY_POLICY}"
        )
    if info.get("cluster_enabled"):
        messages.append("Redis Cluster is not supported: use a primary with replicas")
    return messages
