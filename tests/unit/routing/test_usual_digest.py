"""The short way of digest decides as the general code does, whatever a phone writes."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from proxy.limits import counters
from proxy.routing.request import Request
from tests.unit.routing.authenticating import GuardedWorld, Phone, challenges

pytestmark = pytest.mark.compiled


async def usual(request: Request) -> None:
    if await request.authorize() is not None:
        request.save()


async def general(request: Request) -> None:
    """A realm that is named keeps to the general code."""
    if await request.authorize(realm=b"example.com") is not None:
        request.save()


class Twins:
    """Two nodes with one secret that are sent the same, and have to do the same."""

    def __init__(self, folder: Path, **rules: bytes) -> None:
        self.worlds = []
        for name, policy in (("usual", usual), ("general", general)):
            (folder / name).mkdir()
            self.worlds.append(GuardedWorld(folder / name, policy=policy, **rules))
        self.phone = Phone(self.worlds[0], b"alice", b"wonderland")
        text = self.phone.text(b"REGISTER")
        answers = [world.deliver(text, self.phone.source)[0].message for world in self.worlds]
        self.offers = challenges(answers[0])

    def same(self, headers: bytes, **options: bytes) -> int:
        """The status that both have answered; all that they have counted is the same too."""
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


CHANGES = [  # of a right answer to a challenge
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
def test_each_spelling_gets_the_same_answer(twins, offer, old, new):
    line = twins.phone.answering(twins.offers[offer])
    statuses = [twins.same(line.replace(old, new, 1)) for _ in range(2)]
    if old == new:
        assert statuses == [200, 401], "the second time it is a replay"


@pytest.mark.parametrize("offer", [0, 1])
def test_the_hash_of_the_short_way_is_right(twins, offer):
    """Else the general code would compute another, and accept the phone all the same."""
    verifier = twins.worlds[0].auth.verifier
    for nc in range(1, 9):
        before = verifier.hashes
        assert twins.same(twins.phone.answering(twins.offers[offer], nc=nc)) == 200
        assert nc == 1 or verifier.hashes == before, "the password is cached by then"


@settings(max_examples=200)
@given(at=st.integers(0, 400), byte=st.integers(1, 255), offer=st.integers(0, 1))
def test_a_byte_that_was_changed_gets_the_same_answer(tmp_path_factory, at, byte, offer):
    twins = Twins(tmp_path_factory.mktemp("twins"))
    line = bytearray(twins.phone.answering(twins.offers[offer]))
    at %= len(line) - 2
    if byte not in b"\r\n":
        line[at] = byte
    twins.same(bytes(line))


def test_another_address_is_left_to_the_general_code(twins):
    line = twins.phone.answering(twins.offers[1])
    assert twins.same(line, to=b"sip:bob@example.com") == 403
    assert twins.same(twins.phone.answering(twins.offers[1], nc=2), to=b"sip:%61lice@example.com")


@pytest.mark.parametrize(
    ("to", "status"),
    [
        (b"sip:alice@example.com:5060", 200),
        (b"sip:alice@example.com;transport=UDP", 200),
        (b"sip:alice@example.com:5060;transport=tcp", 200),
        (b"sip:alice@example.com:5080", 200),  # a port says where a user is, and not who
        (b"sip:alice@example.com:506099", 400),
        (b"sip:alice@example.com;transport=udp;transport=tcp", 400),
        (b"sip:alice@example.com;transport=udp@example.net", 400),
        (b"sip:bob@example.com:5060", 403),
        (b"sip:bob@example.com;transport=UDP", 403),
        (b"sip:alice@example.com.example.net:5060", 403),
        (b"sip:alice@example.net;transport=UDP", 403),
    ],
)
def test_port_and_transport_in_an_address_name_nobody_else(twins, to, status):
    assert twins.same(twins.phone.answering(twins.offers[1]), to=to) == status


def test_a_name_with_a_colon_is_not_the_user_before_it(twins):
    for world in twins.worlds:
        world.database.users[b"alice:x"] = b"mine"
    thief = Phone(twins.worlds[0], b"alice:x", b"mine")
    for nc in (1, 2):  # the second time the password is cached
        line = thief.answering(twins.offers[1], nc=nc)
        assert twins.same(line, to=b"sip:alice:x@example.com") == 403


def test_an_old_nonce_is_refused_before_it_is_counted(twins):
    line = twins.phone.answering(twins.offers[1])
    for world in twins.worlds:
        world.wait(301)
    assert twins.same(line) == 401
    assert twins.worlds[0].count("sipherd:auth_stale") == 1


def test_a_stranger_is_told_what_a_wrong_password_is_told(twins):
    wrong = Phone(twins.worlds[0], b"alice", b"guess").answering(twins.offers[1])
    nobody = Phone(twins.worlds[0], b"nobody", b"guess").answering(twins.offers[1])
    assert twins.same(wrong) == 401
    assert twins.same(nobody, to=b"sip:nobody@example.com") == 401


def test_a_nonce_that_somebody_holds_is_left_to_the_general_code(twins):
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
def test_credentials_of_the_usual_kind_are_none_where_a_policy_wants_others(tmp_path, wish, status):
    twins = Twins(tmp_path, realm=b"example.com")

    async def particular(request: Request) -> None:
        if await request.authorize(**wish) is not None:
            request.save()

    assert twins.same(twins.phone.answering(twins.offers[0])) == 200
    for world in twins.worlds:
        world.core.policy = particular
    assert twins.same(twins.phone.answering(twins.offers[1])) == status
