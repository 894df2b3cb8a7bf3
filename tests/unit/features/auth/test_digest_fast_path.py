"""Tests that the digest fast path decides exactly like the general path, for any input."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from proxy.limits import counters
from proxy.routing.request import Request
from proxy.sip.message import Message
from tests.support.features.digest_auth import AuthWorld, Phone, challenges

pytestmark = pytest.mark.compiled


async def usual(request: Request) -> None:
    if await request.authorize() is not None:
        request.save()


async def general(request: Request) -> None:
    """Authorize with an explicit realm, which forces the general path."""
    if await request.authorize(realm=b"example.com") is not None:
        request.save()


class Twins:
    """Two nodes, one on the fast path and one on the general path, that get the same requests."""

    def __init__(self, folder: Path, **rules: bytes) -> None:
        self.worlds = []
        for name, policy in (("usual", usual), ("general", general)):
            (folder / name).mkdir()
            self.worlds.append(AuthWorld(folder / name, policy=policy, **rules))
        self.phone = Phone(self.worlds[0], b"alice", b"wonderland")
        text = self.phone.text(b"REGISTER")
        answers = [world.deliver(text, self.phone.source)[0].message for world in self.worlds]
        self.offers = challenges(answers[0])

    def same(self, headers: bytes, **options: bytes) -> int:
        """Send a REGISTER to both nodes, assert equal results and counters, and return the
        status.
        """
        self.phone.cseq += 1
        text = self.phone.text(b"REGISTER", headers, **options)
        found = []
        for world in self.worlds:
            (answer,) = world.deliver(text, self.phone.source)
            counted = [world.count(name) for name in counters.NAMES if "auth" in name]
            found.append((answer.message.status, counted, world.location.count))
        assert found[0] == found[1], text
        return found[0][0]


@pytest.fixture
def twins(tmp_path: Path) -> Twins:
    return Twins(tmp_path)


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
def test_each_header_variant_gets_same_response_on_both_paths(twins, offer, old, new):
    line = twins.phone.answering(twins.offers[offer])
    statuses = [twins.same(line.replace(old, new, 1)) for _ in range(2)]
    if old == new:
        assert statuses == [200, 401], "the second time it is a replay"


@pytest.mark.parametrize("offer", [0, 1])
def test_fast_path_computes_correct_digest(twins, offer):
    """If it did not, the general path would recompute the digest and hide the bug."""
    verifier = twins.worlds[0].auth.verifier
    for nc in range(1, 9):
        before = verifier.secret_hash_count
        assert twins.same(twins.phone.answering(twins.offers[offer], nc=nc)) == 200
        assert nc == 1 or verifier.secret_hash_count == before, "the password is cached by then"


@settings(max_examples=200)
@given(at=st.integers(0, 400), byte=st.integers(1, 255), offer=st.integers(0, 1))
def test_random_byte_change_gets_same_response_on_both_paths(tmp_path_factory, at, byte, offer):
    twins = Twins(tmp_path_factory.mktemp("twins"))
    line = bytearray(twins.phone.answering(twins.offers[offer]))
    at %= len(line) - 2
    if byte not in b"\r\n":
        line[at] = byte
    twins.same(bytes(line))


def test_other_aor_falls_back_to_general_path(twins):
    line = twins.phone.answering(twins.offers[1])
    assert twins.same(line, to=b"sip:bob@example.com") == 403
    assert twins.same(twins.phone.answering(twins.offers[1], nc=2), to=b"sip:%61lice@example.com")


@pytest.mark.parametrize(
    ("to", "status"),
    [
        (b"sip:alice@example.com:5060", 200),
        (b"sip:alice@example.com;transport=UDP", 200),
        (b"sip:alice@example.com:5060;transport=tcp", 200),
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
def test_port_and_transport_in_aor_do_not_change_user(twins, to, status):
    assert twins.same(twins.phone.answering(twins.offers[1]), to=to) == status


def test_username_with_colon_does_not_match_its_prefix(twins):
    for world in twins.worlds:
        world.database.users[b"alice:x"] = b"mine"
    thief = Phone(twins.worlds[0], b"alice:x", b"mine")
    for nc in (1, 2):  # the second time the password is cached
        line = thief.answering(twins.offers[1], nc=nc)
        assert twins.same(line, to=b"sip:alice:x@example.com") == 403


def test_expired_nonce_is_rejected_before_it_is_counted(twins):
    line = twins.phone.answering(twins.offers[1])
    for world in twins.worlds:
        world.wait(301)
    assert twins.same(line) == 401
    assert twins.worlds[0].count("sipherd:auth_stale") == 1


def test_unknown_user_gets_same_response_as_wrong_password(twins):
    wrong = Phone(twins.worlds[0], b"alice", b"guess").answering(twins.offers[1])
    nobody = Phone(twins.worlds[0], b"nobody", b"guess").answering(twins.offers[1])
    assert twins.same(wrong) == 401
    assert twins.same(nobody, to=b"sip:nobody@example.com") == 401


def test_locked_nonce_falls_back_to_general_path(twins):
    line = twins.phone.answering(twins.offers[1])
    sets = [512 * (1 + at) for at in range(twins.worlds[0].used.set_mask + 1)]
    for world in twins.worlds:
        for at in sets:
            world.used.arena.lock(at)
    refused = twins.same(line)
    for world in twins.worlds:
        assert world.count("sipherd:lock_timeouts") == 1
        for at in sets:
            world.used.arena.unlock(at)
    assert (refused, twins.same(line)) == (503, 200)


@pytest.mark.parametrize(("wish", "status"), [({"realm": b"other"}, 401), ({"www": False}, 407)])
def test_fast_path_respects_realm_and_www_arguments(tmp_path, wish, status):
    twins = Twins(tmp_path, realm=b"example.com")

    async def particular(request: Request) -> None:
        if await request.authorize(**wish) is not None:
            request.save()

    assert twins.same(twins.phone.answering(twins.offers[0])) == 200
    for world in twins.worlds:
        world.core.policy = particular
    assert twins.same(twins.phone.answering(twins.offers[1])) == status


CALLEE = b"sip:100@198.51.100.20"


async def usual_call(request: Request) -> None:
    if await request.authorize() is not None:
        request.add_header("X-Account", request.relaying.account)
        request.relay()


async def general_call(request: Request) -> None:
    if await request.authorize(realm=b"example.com") is not None:
        request.add_header("X-Account", request.relaying.account)
        request.relay()


class CallTwins(Twins):
    """Twins whose policies authenticate and forward INVITEs, with the password in the cache."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        assert self.same(self.phone.answering(self.offers[1])) == 200
        for world, policy in zip(self.worlds, (usual_call, general_call), strict=True):
            world.core.policy = policy
        self.offers = challenges(self.invite(b""))

    def invite(self, headers: bytes, method: bytes = b"INVITE", **options: bytes) -> Message:
        """Send a request to both nodes, assert that they send the same, and return that."""
        self.phone.cseq += 1
        text = self.phone.text(method, headers, uri=CALLEE, to=CALLEE, **options)
        one, other = (world.deliver(text, self.phone.source)[-1].message for world in self.worlds)
        assert one.data == other.data
        return one

    def proof(self, offer: int = 1, method: bytes = b"INVITE", nc: int = 1) -> bytes:
        return self.phone.answering(self.offers[offer], method, nc=nc, target=CALLEE)


@pytest.mark.parametrize("offer", [0, 1])
def test_call_is_verified_in_place_and_loses_its_credentials(tmp_path, offer):
    twins = CallTwins(tmp_path)
    before = twins.worlds[0].auth.verifier.secret_hash_count
    for nc, method in enumerate((b"INVITE", b"MESSAGE", b"INVITE"), 1):
        sent = twins.invite(twins.proof(offer, method, nc), method)
        assert sent.is_request
        assert sent.named(b"Proxy-Authorization") == []
        assert sent.named(b"X-Account") == [b"alice@example.com"]
    assert twins.worlds[0].auth.verifier.secret_hash_count == before, "the fast path decided"
    assert twins.invite(twins.proof(offer, nc=3)).status == 407, "a replay"
    assert twins.invite(twins.proof(offer, b"MESSAGE", 4)).status == 407, "another method's digest"


def test_call_with_unusual_identity_is_decided_like_the_general_path(tmp_path):
    twins = CallTwins(tmp_path)
    assert twins.invite(twins.proof(), sender=b"sip:bob@example.com").status == 403
    as_registrar = twins.proof(nc=2).removeprefix(b"Proxy-")
    assert twins.invite(as_registrar).status == 407
    assert twins.invite(as_registrar + twins.proof(nc=2)).named(b"Authorization") == []
    for world in twins.worlds:
        world.database.users[b"anonymous"] = b"mine"
    twins.phone.user, twins.phone.password = b"anonymous", b"mine"
    assert twins.invite(twins.proof(nc=3)).is_request  # caches the password
    as_bob = b"P-Preferred-Identity: <sip:bob@example.com>\r\n"
    assert twins.invite(twins.proof(nc=4) + as_bob).status == 403
