"""A request gets the same response whether its user's password is cached or must be looked up."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import sipherd
from proxy.features.auth.user_queries import subscriber_cache_key
from proxy.limits import counters
from proxy.sip.message import Message
from tests.support.calls.world import use_policy
from tests.support.features.digest_auth import AuthWorld, Phone, challenges
from tests.support.sizes import sized

AUTH_COUNTERS = [name for name in counters.COUNTER_NAMES if "auth" in name and not re.search("fetch|wait", name)]


async def register(request: sipherd.Request) -> None:
    if await request.authorize() is not None:
        request.save()


class PathPair:
    """Two nodes, which get the same requests. One has alice's password in its cache, and the other never has."""

    def __init__(self, directory: Path, **rules: bytes) -> None:
        self.worlds = []
        for name in ("cached", "uncached"):
            (directory / name).mkdir()
            self.worlds.append(AuthWorld(directory / name, policy=register, **rules))
        self.phone = Phone(self.worlds[0], b"alice", b"wonderland")
        text = self.phone.build_request(b"REGISTER")
        messages = [world.deliver(text, self.phone.source)[0].message for world in self.worlds]
        self.challenges = challenges(messages[0])
        for world in self.worlds:
            query = world.auth.build_subscriber_query(b"alice", b"example.com", b"example.com")
            world.auth.user_lookup._start_query(query)

    def forget_passwords(self) -> None:
        for name in self.worlds[1].database.users:
            self.worlds[1].auth.user_lookup.user_cache.invalidate(subscriber_cache_key(name, b"example.com", b"", b""))

    def compare_paths(self, headers: bytes, **options: bytes) -> int:
        """Send a REGISTER to both nodes, assert equal results and counters, and return the status."""
        self.phone.cseq += 1
        text = self.phone.build_request(b"REGISTER", headers, **options)
        results = []
        self.forget_passwords()
        for world in self.worlds:
            (response,) = world.deliver(text, self.phone.source)
            counted = [world.count(name) for name in AUTH_COUNTERS]
            results.append((response.message.status, counted, world.location.count))
        assert results[0] == results[1], text
        return results[0][0]


@pytest.fixture
def path_pair(tmp_path: Path) -> PathPair:
    return PathPair(tmp_path)


CHANGES = [  # edits to a correct Authorization header
    (b"", b""),
    (b", ", b","),
    (b"username=", b"Username="),
    (b"qop=auth", b'qop="auth"'),
    (b'"alice"', b'"alic\\e"'),
    (b'"alice"', b'"bob"'),
    (b'"alice"', b'"nobody"'),
    (b"nc=0", b"nc=1"),
    (b"algorithm=MD5, ", b""),
    (b"Digest ", b"digest "),
    (b"Digest ", b"Basic "),
    (b'uri="sip:example.com"', b'uri="sip:example.net"'),
    (b'realm="example.com"', b'realm="example.net"'),
    (b"\r\n", b", opaque=x\r\n"),
    (b"\r\n", b", nc=00000001\r\n"),
    (b"\r\n", b",\r\n"),
    (b'response="', b'response="0'),
]


@pytest.mark.parametrize("offer", [0, 1])
@pytest.mark.parametrize(("old", "new"), CHANGES)
def test_each_header_variant_gets_same_response_on_both_paths(path_pair, offer, old, new):
    line = path_pair.phone.authorization(path_pair.challenges[offer])
    statuses = [path_pair.compare_paths(line.replace(old, new, 1)) for _ in range(2)]
    if old == new:
        assert statuses == [200, 401], "the second request is a replay"


@settings(max_examples=sized(60, full=200))
@given(at=st.integers(0, 400), byte=st.integers(1, 255), offer=st.integers(0, 1))
def test_random_byte_change_gets_same_response_on_both_paths(tmp_path_factory, at, byte, offer):
    path_pair = PathPair(tmp_path_factory.mktemp("nodes"))
    line = bytearray(path_pair.phone.authorization(path_pair.challenges[offer]))
    at %= len(line) - 2
    if byte not in b"\r\n":
        line[at] = byte
    path_pair.compare_paths(bytes(line))


def test_user_may_register_only_the_own_aor(path_pair):
    line = path_pair.phone.authorization(path_pair.challenges[1])
    assert path_pair.compare_paths(line, to=b"sip:bob@example.com") == 403
    assert path_pair.compare_paths(
        path_pair.phone.authorization(path_pair.challenges[1], nc=2), to=b"sip:%61lice@example.com"
    )


@pytest.mark.parametrize(
    ("to", "status"),
    [
        (b"sip:alice@example.com:5060", 200),
        (b"sip:alice@example.com;transport=UDP", 200),
        (b"sip:alice@example.com:5060;transport=tcp", 200),
        (b"sip:alice@example.com:5060;user=phone", 200),
        (b"sip:bob@example.com;user=phone", 403),
        (b"sip:alice@example.com:5080", 200),  # the port is not part of the user's identity
        (b"sip:alice@example.com:506099", 400),
        (b"sip:alice@example.com;transport=udp;transport=tcp", 400),
        (b"sip:alice@example.com;transport=udp@example.net", 400),
        (b"sip:bob@example.com:5060", 403),
        (b"sip:bob@example.com;transport=UDP", 403),
        (b"sip:alice@example.com.example.net:5060", 403),
        (b"sip:alice@example.net;transport=UDP", 403),
    ],
)
def test_port_and_transport_in_aor_do_not_change_user(path_pair, to, status):
    assert path_pair.compare_paths(path_pair.phone.authorization(path_pair.challenges[1]), to=to) == status


def test_username_with_colon_does_not_match_its_prefix(path_pair):
    for world in path_pair.worlds:
        world.database.users[b"alice:x"] = b"mine"
    thief = Phone(path_pair.worlds[0], b"alice:x", b"mine")
    for nc in (1, 2):  # the second time the password is cached
        line = thief.authorization(path_pair.challenges[1], nc=nc)
        assert path_pair.compare_paths(line, to=b"sip:alice:x@example.com") == 403


def test_expired_nonce_is_rejected_before_it_is_counted(path_pair):
    line = path_pair.phone.authorization(path_pair.challenges[1])
    for world in path_pair.worlds:
        world.wait(301)
    assert path_pair.compare_paths(line) == 401
    assert path_pair.worlds[0].count("sipherd:auth_stale") == 1


def test_unknown_user_gets_same_response_as_wrong_password(path_pair):
    wrong = Phone(path_pair.worlds[0], b"alice", b"guess").authorization(path_pair.challenges[1])
    nobody = Phone(path_pair.worlds[0], b"nobody", b"guess").authorization(path_pair.challenges[1])
    assert path_pair.compare_paths(wrong) == 401
    assert path_pair.compare_paths(nobody, to=b"sip:nobody@example.com") == 401


def test_locked_nonce_table_gives_503_and_does_not_use_up_the_nonce(path_pair):
    line = path_pair.phone.authorization(path_pair.challenges[1])
    sets = [512 * (1 + at) for at in range(path_pair.worlds[0].nonce_table.bucket_index_mask + 1)]
    for world in path_pair.worlds:
        for at in sets:
            world.nonce_table.arena.lock(at)
    refused = path_pair.compare_paths(line)
    for world in path_pair.worlds:
        assert world.count("sipherd:lock_timeouts") == 1
        for at in sets:
            world.nonce_table.arena.unlock(at)
    assert (refused, path_pair.compare_paths(line)) == (503, 200)


@pytest.mark.parametrize(("options", "status"), [({"realm": "other"}, 401), ({"www": False}, 407)])
def test_realm_and_www_arguments_apply(tmp_path, options, status):
    path_pair = PathPair(tmp_path, realm=b"example.com")

    async def particular(request: sipherd.Request) -> None:
        if await request.authorize(**options) is not None:
            request.save()

    assert path_pair.compare_paths(path_pair.phone.authorization(path_pair.challenges[0])) == 200
    for world in path_pair.worlds:
        use_policy(world, particular)
    assert path_pair.compare_paths(path_pair.phone.authorization(path_pair.challenges[1])) == status


CALLEE = b"sip:100@198.51.100.20"


async def call(request: sipherd.Request) -> None:
    if user := await request.authorize():
        request.headers.add("X-Account", user.aor)
        request.relay()


class CallPathPair(PathPair):
    """Two nodes whose policies authenticate and forward INVITEs."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        assert self.compare_paths(self.phone.authorization(self.challenges[1])) == 200
        for world in self.worlds:
            use_policy(world, call)
        self.challenges = challenges(self.invite(b""))

    def invite(self, headers: bytes, method: bytes = b"INVITE", **options: bytes) -> Message:
        """Send a request to both nodes, assert that they send the same, and return that."""
        self.phone.cseq += 1
        text = self.phone.build_request(method, headers, uri=CALLEE, to=CALLEE, **options)
        self.forget_passwords()
        one, other = (world.deliver(text, self.phone.source)[-1].message for world in self.worlds)
        assert one.data == other.data
        return one

    def authorization(self, offer: int = 1, method: bytes = b"INVITE", nc: int = 1) -> bytes:
        return self.phone.authorization(self.challenges[offer], method, nc=nc, target=CALLEE)


@pytest.mark.parametrize("offer", [0, 1])
def test_verified_call_loses_its_credentials(tmp_path, offer):
    path_pair = CallPathPair(tmp_path)
    for nc, method in enumerate((b"INVITE", b"MESSAGE", b"INVITE"), 1):
        sender = b"sip:alice@example.com" + (b";user=phone" if nc == 3 else b"")
        sent = path_pair.invite(path_pair.authorization(offer, method, nc), method, sender=sender)
        assert sent.is_request
        assert sent.named(b"Proxy-Authorization") == []
        assert sent.named(b"X-Account") == [b"alice@example.com"]
    assert [len(world.database.queries) for world in path_pair.worlds] == [1, 5]
    assert path_pair.invite(path_pair.authorization(offer, nc=3)).status == 407, "a replay"
    assert path_pair.invite(path_pair.authorization(offer, b"MESSAGE", 4)).status == 407, "another method's digest"


def test_call_with_unusual_identity_gets_the_same_response(tmp_path):
    path_pair = CallPathPair(tmp_path)
    assert path_pair.invite(path_pair.authorization(), sender=b"sip:bob@example.com").status == 403
    as_registrar = path_pair.authorization(nc=2).removeprefix(b"Proxy-")
    assert path_pair.invite(as_registrar).status == 407
    assert path_pair.invite(as_registrar + path_pair.authorization(nc=2)).named(b"Authorization") == []
    for world in path_pair.worlds:
        world.database.users[b"anonymous"] = b"mine"
    path_pair.phone.user, path_pair.phone.password = b"anonymous", b"mine"
    assert path_pair.invite(path_pair.authorization(nc=3)).is_request  # caches the password
    as_bob = b"P-Preferred-Identity: <sip:bob@example.com>\r\n"
    assert path_pair.invite(path_pair.authorization(nc=4) + as_bob).status == 403
