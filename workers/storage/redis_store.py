"""Stores registrations in Redis or a compatible server (Valkey, KeyDB).

`sipherd:location:alice@example.com` holds an AoR's document and expires with its contacts.

`sipherd:changes` is a stream of the AoRs that were written, for the other nodes.

All writes go through one Lua script, which makes the version check and the write atomic.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from workers.runtime.logs import Log
from workers.storage.documents import BEGINS, DIGITS
from workers.storage.record_store import (
    CONNECT_S,
    LONGEST_CALL_S,
    News,
    RecordStore,
    Replacement,
    sentence,
)

PREFIX: Final = b"sipherd:location:"
CHANGES: Final = "sipherd:changes"
REMEMBERED: Final = 100_000  # a node that misses more changes than this re-reads everything
AT_ONCE: Final = 1_000  # stream entries or keys per request
BEGINNING: Final = "0-0"
NOEVICTION: Final = "noeviction"

# KEYS: the stream, then one key per change. ARGV: the maximum stream length, then for each change
# the AoR, the expected version, the new version, the expiry time (0: never) and the document.
# Returns the index of each change that found another version, followed by the stored document.
REPLACE: Final = f"""
local others = {{}}
for i = 2, #KEYS do
  local at = 2 + (i - 2) * 5
  local found = redis.pcall('GETRANGE', KEYS[i], {len(BEGINS)}, {len(BEGINS) + DIGITS - 1})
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


class Store(RecordStore):
    """The `RecordStore` backend for one Redis server."""

    errors = (redis.RedisError, OSError)

    def __init__(self, url: str, log: Log) -> None:
        super().__init__(url, log)
        self._client: Any = None
        self._replace: Any = None

    def connect(self) -> str:
        """Connect to the server and return its run_id."""
        self._client = open_client(self.url)
        self._replace = self._client.register_script(REPLACE)
        return life_of(self._client)

    def disconnect(self) -> None:
        """Close the Redis client."""
        client, self._client = self._client, None
        if client is not None:
            client.close()

    def knock(self) -> str:
        """Test that the server is reachable and a master. Return the error, or "" on success."""
        try:
            with open_client(self.url) as client:
                life_of(client)
        except self.errors as error:
            return sentence(error)
        return ""

    def replace(self, changes: Sequence[Replacement]) -> dict[bytes, bytes]:
        """Run the compare-and-set script once for all changes, and return the conflicts."""
        keys: list[Any] = [CHANGES]
        values: list[Any] = [REMEMBERED]
        for aor, before, (version, text, ends_at) in changes:
            keys.append(PREFIX + aor)
            values += (aor, before, version, ends_at, text)
        found = self._replace(keys, values)
        return {changes[at].aor: text for at, text in zip(found[::2], found[1::2], strict=True)}

    def read(self, aors: Sequence[bytes]) -> list[bytes]:
        """Return each AoR's document, or b"" if its key is missing or not a string."""
        return [each or b"" for each in self._client.mget([PREFIX + aor for aor in aors])]

    def scan(self, cursor: str) -> tuple[list[bytes], str]:
        """Return the next batch of AoRs and the next cursor, using SCAN."""
        after, keys = self._client.scan(int(cursor or 0), match=PREFIX + b"*", count=AT_ONCE)
        return [key.removeprefix(PREFIX) for key in keys], str(after) if int(after) else ""

    def place(self) -> str:
        """Return the id of the last entry in the change stream."""
        last = self._client.xrevrange(CHANGES, count=1)
        return last[0][0].decode() if last else BEGINNING

    def written_at(self) -> int:
        """Return the timestamp in the id of the last stream entry, in milliseconds."""
        return int(self.place().partition("-")[0])

    def news(self, place: str) -> News:
        """Return the stream entries after a position.

        If the entry at that position has been trimmed, later ones may be lost too, so the batch is
        incomplete.
        """
        found = self._client.xrange(CHANGES, min=place, count=AT_ONCE + 1)
        has_all = place == BEGINNING or bool(found and found[0][0].decode() == place)
        versions: dict[bytes, bytes] = {}
        for number, fields in found:
            if number.decode() != place:
                versions.update(fields)
        return News(versions, found[-1][0].decode() if found else BEGINNING, has_all)

    @classmethod
    def faults(cls, url: str) -> list[str]:
        """Return a message for each Redis setting that could lose registrations."""
        with open_client(url) as client:
            life_of(client)
            return faults_in(client.info("everything"))


def open_client(url: str) -> Any:
    """Create a single-connection Redis client that never retries by itself."""
    return redis.Redis.from_url(
        url,
        single_connection_client=True,
        protocol=2,  # RESP2, which every server and proxy supports
        retry=Retry(NoBackoff(), 0),
        socket_connect_timeout=CONNECT_S,
        socket_timeout=LONGEST_CALL_S,
    )


def life_of(client: Any) -> str:
    """Return the server's run_id. Raise ConnectionError if the server is a replica."""
    told = client.info("replication")
    if told["role"] != "master":
        source = f"{told.get('master_host')}:{told.get('master_port')}"
        raise redis.ConnectionError(f"it is a read-only replica of {source}")
    return str(client.info("server")["run_id"])


def faults_in(told: dict[str, Any]) -> list[str]:
    """Return a message for each setting in the INFO output that is unsafe for registrations."""
    found = []
    policy = str(told.get("maxmemory_policy", NOEVICTION))
    if policy != NOEVICTION:
        found.append(
            f"maxmemory-policy is {policy}, which can evict registrations: it must be {NOEVICTION}"
        )
    if told.get("cluster_enabled"):
        found.append("Redis Cluster is not supported: use a primary with replicas")
    return found
