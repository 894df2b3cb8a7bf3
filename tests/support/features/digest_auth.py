"""Fixtures for digest authentication: a node, a fake user database and a test phone."""

from __future__ import annotations

import hashlib
import re
from pathlib import Path
from typing import Any, NamedTuple

from proxy.core.async_operations import TIMED_OUT, AsyncOperation
from proxy.features.auth.authentication import Authentication, AuthenticationRules
from proxy.features.auth.nonce import DigestNonceIssuer
from proxy.features.auth.result_cache import UserCache
from proxy.features.auth.user_lookup import UserLookup
from proxy.features.auth.user_queries import ALIAS_QUERY_KIND, ALLOWED_URIS_QUERY_KIND, SUBSCRIBER_QUERY_KIND
from proxy.shm.nonce_table import NonceTable
from proxy.shm.query_cache_table import QueryCacheTable
from proxy.sip.digest_algorithms import MD5, SHA_256
from proxy.sip.message import Message
from sipherd.testing.fake_worker import SIGNING_SECRET, START_UNIX_TIME_MS
from sipherd.testing.tables import without_descriptor
from tests.support.calls.world import World, address

PHONE = address("203.0.113.7:5060")
ATTACKER = address("198.51.100.66:5060")
LIFETIME_MS = 300_000
HASHES = {b"MD5": hashlib.md5, b"SHA-256": hashlib.sha256, b"SHA-512-256": lambda data: hashlib.new("sha512_256", data)}


class FakeQueryResult(NamedTuple):
    """The result of a storage query."""

    status: int
    rows: list[list[bytes | None]]


class Database:
    """A fake user database.

    If `is_down` is set, every query fails. If `is_unresponsive` is set, queries stay pending until
    `complete_queries` is called.
    """

    def __init__(self) -> None:
        self.users: dict[bytes, bytes] = {b"alice": b"wonderland", b"bob": b"builder"}
        self.columns: dict[bytes, list[bytes | None]] = {}
        # rows keyed by user name and domain
        self.rows_of: dict[tuple[bytes, bytes | None], list[bytes | None]] = {}
        self.domains: list[bytes] = []  # domains that the other users belong to; empty means any
        self.aliases: dict[tuple[bytes, bytes], tuple[bytes, bytes]] = {}
        self.uris: dict[bytes, list[bytes]] = {}
        self.uri_row_owner = b""  # if set, `uri` rows are returned for this user instead
        self.failing_users: set[bytes] = set()  # user names whose query fails with an SQL error
        self.queries: list[tuple[bytes, list[bytes | None]]] = []
        self.pending_queries: list[tuple[bytes, list[bytes | None], AsyncOperation]] = []
        self.is_down = False
        self.is_unresponsive = False

    def query(self, kind: bytes, fields: list[bytes | None], pending: AsyncOperation) -> None:
        self.queries.append((kind, fields))
        self.pending_queries.append((kind, fields, pending))
        if not self.is_unresponsive:
            self.complete_queries()

    def complete_queries(self) -> None:
        """Complete all pending queries."""
        waiting, self.pending_queries = self.pending_queries, []
        for kind, fields, pending in waiting:
            if self.is_down:
                pending.finish(TIMED_OUT if self.is_unresponsive else FakeQueryResult(1, []))
            elif fields[0] in self.failing_users:
                pending.finish(FakeQueryResult(2, []))
            else:
                pending.finish(FakeQueryResult(0, self.rows(kind, fields)))

    def rows(self, kind: bytes, fields: list[bytes | None]) -> list[list[bytes | None]]:
        name, domain = fields[0] or b"", fields[1]
        if kind == SUBSCRIBER_QUERY_KIND and (name, domain) in self.rows_of:
            return [[name, domain, *self.rows_of[name, domain]]]
        if kind == SUBSCRIBER_QUERY_KIND and self.domains and domain not in self.domains:
            return []
        if kind == SUBSCRIBER_QUERY_KIND and name in self.columns:
            return [[name, domain, None, *self.columns[name]]]
        if kind == SUBSCRIBER_QUERY_KIND and name in self.users:
            return [[name, domain, self.users[name], None, None, None]]
        if kind == ALIAS_QUERY_KIND and (name, domain) in self.aliases:
            return [[name, domain, *self.aliases[name, domain or b""]]]
        if kind == ALLOWED_URIS_QUERY_KIND:
            return [[self.uri_row_owner or name, user] for user in self.uris.get(name, [])]
        return []


class AuthWorld(World):
    """A test node with an [auth] section."""

    def __init__(self, directory: Path, **options: Any) -> None:
        self.auth_rules = {"algorithms": (SHA_256, MD5), "default_realm": b"example.com", "calculate_ha1": True}
        self.auth_rules |= {
            name: options.pop(name)
            for name in (*("algorithms", "realm", "qop", "use_domain", "calculate_ha1", "check_uri"), "allow_rfc2069")
            if name in options
        }
        self.nonces = DigestNonceIssuer(SIGNING_SECRET, 1, lifetime_ms=LIFETIME_MS)
        self.nonce_table = without_descriptor(
            NonceTable.create(None, 1000, LIFETIME_MS, START_UNIX_TIME_MS - 1_000_000)
        )
        self.table = without_descriptor(QueryCacheTable.create(str(directory / "answers.table"), 1000))
        self.database = Database()
        self.notifications: list[bytes] = []
        super().__init__(directory, **options)

    def start_worker(self) -> None:
        super().start_worker()
        user_cache = UserCache(self.table, ttl=600, negative_ttl=30, max_age_while_db_down_s=86_400)
        user_lookup = UserLookup(self.worker, user_cache, self.database.query, self.notifications.append)
        self.auth = Authentication(
            AuthenticationRules(**self.auth_rules),  # type: ignore[arg-type]
            self.nonces,
            self.nonce_table,
            user_lookup,
        )
        self.worker.features[UserLookup] = user_lookup
        self.worker.features[Authentication] = self.auth


class Challenge(NamedTuple):
    """One WWW-Authenticate or Proxy-Authenticate header."""

    header: bytes
    realm: bytes
    nonce: bytes
    algorithm: bytes
    stale: bool


def challenges(message: Message) -> list[Challenge]:
    """Return the challenges of a 401 or 407 response, in header order."""
    parsed = []
    for name in (b"WWW-Authenticate", b"Proxy-Authenticate"):
        for value in message.named(name):
            params = dict(re.findall(rb'(\w+)="?([^",]*)', value.removeprefix(b"Digest ")))
            credentials_header = b"Authorization" if name[:1] == b"W" else b"Proxy-Authorization"
            stale = params.get(b"stale") == b"true"
            algorithm = params[b"algorithm"]
            parsed.append(Challenge(credentials_header, params[b"realm"], params[b"nonce"], algorithm, stale))
    return parsed


def credentials(
    challenge: Challenge,
    user: bytes,
    password: bytes,
    method: bytes,
    uri: bytes,
    *,
    nc: int = 1,
    qop: bytes = b"auth",
    body: bytes = b"",
    cnonce: bytes = b"0a4f113b",
    ha1: bytes = b"",
    **changed: bytes,
) -> bytes:
    """Build the authorization header line for a challenge, without using the code under test."""
    algorithm = challenge.algorithm.removesuffix(b"-sess")
    hash_function = HASHES[algorithm]

    def h(*parts: bytes) -> bytes:
        return hash_function(b":".join(parts)).hexdigest().encode()

    ha1 = ha1 or h(user, challenge.realm, password)
    if challenge.algorithm.endswith(b"-sess"):
        ha1 = h(ha1, challenge.nonce, cnonce)
    ha2 = h(method, uri, h(body)) if qop == b"auth-int" else h(method, uri)
    count = b"%08x" % nc
    middle = (challenge.nonce, count, cnonce, qop) if qop else (challenge.nonce,)
    params = {
        b"username": b'"%b"' % user,
        b"realm": b'"%b"' % challenge.realm,
        b"nonce": b'"%b"' % challenge.nonce,
        b"uri": b'"%b"' % uri,
        b"response": b'"%b"' % h(ha1, *middle, ha2),
        b"algorithm": challenge.algorithm,
    }
    if qop:
        params |= {b"qop": qop, b"nc": count, b"cnonce": b'"%b"' % cnonce}
    params |= {name.encode(): value for name, value in changed.items()}
    joined = b", ".join(name + b"=" + value for name, value in params.items())
    return b"%b: Digest %b\r\n" % (challenge.header, joined)


class Phone:
    """A test phone for `user` that sends its datagrams from `source`."""

    def __init__(self, world: World, user: bytes, password: bytes) -> None:
        self.world = world
        self.user = user
        self.password = password
        self.source = PHONE
        self.cseq = 0
        self.call_id = b"call-" + user.hex().encode()

    def send(self, method: bytes = b"REGISTER", headers: bytes = b"", **options: Any) -> list[Message]:
        """Send a request and return the messages sent back to this phone."""
        self.cseq += 1
        sent = self.world.deliver(self.build_request(method, headers, **options), self.source)
        return [datagram.message for datagram in sent if datagram.to.host == self.source.host]

    def build_request(
        self,
        method: bytes,
        headers: bytes = b"",
        *,
        uri: bytes = b"sip:example.com",
        to: bytes = b"",
        sender: bytes = b"",
        contact: bytes = b"sip:phone@203.0.113.7:5060",
        body: bytes = b"",
    ) -> bytes:
        aor = b"sip:%b@example.com" % self.user
        return b"".join(
            (
                b"%b %b SIP/2.0\r\n" % (method, uri),
                b"Via: SIP/2.0/UDP %b;branch=z9hG4bK%b-%b-%d\r\n"
                % (PHONE.hostport, self.user.hex().encode(), self.call_id, self.cseq),
                b"Max-Forwards: 70\r\nFrom: <%b>;tag=1\r\n" % (sender or aor),
                b"To: <%b>\r\nCall-ID: %b\r\n" % (to or aor, self.call_id),
                b"CSeq: %d %b\r\nContact: <%b>\r\n" % (self.cseq, method, contact),
                headers,
                b"Content-Length: %d\r\n\r\n%b" % (len(body), body),
            )
        )

    def request_challenges(self, method: bytes = b"REGISTER", **options: Any) -> list[Challenge]:
        """Send a request without credentials and return the challenges received."""
        (response,) = self.send(method, **options)
        assert response.status in (401, 407)
        return challenges(response)

    def authorization(self, challenge: Challenge, method: bytes = b"REGISTER", *, nc: int = 1, **changed: Any) -> bytes:
        """Return the authorization header line for a challenge."""
        uri = changed.pop("target", b"sip:example.com")
        return credentials(challenge, self.user, self.password, method, uri, nc=nc, **changed)

    def register(self, **options: Any) -> int:
        """Register, responding to the challenge, and return the final status code."""
        challenge = self.request_challenges()[0]
        return self.send(headers=self.authorization(challenge), **options)[-1].status
