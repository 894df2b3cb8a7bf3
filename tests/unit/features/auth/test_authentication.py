"""Tests for digest authentication: which requests are accepted, and the responses to the rest."""

from __future__ import annotations

import re
from pathlib import Path
from types import SimpleNamespace

import pytest

import sipherd
from proxy.features.auth.nonce import DigestNonceIssuer
from proxy.features.policy_tools.services import PolicyServices
from proxy.shm.nonce_table import NonceTable
from proxy.sip.digest import DUMMY_HA1S, compute_all_ha1s
from proxy.sip.digest_algorithms import (
    ALGORITHM_NAME_BY_ID,
    MD5,
    RESPONSE_HEX_LENGTHS,
    SHA_256,
    SHA_256_SESS,
    SHA_512_256,
)
from tests.support.calls.world import START_UNIX_TIME_MS, address
from tests.support.features.digest_auth import (
    ATTACKER,
    LIFETIME_MS,
    PHONE,
    SIGNING_SECRET,
    AuthWorld,
    Phone,
    challenges,
)

INVITE = b"INVITE"
BOB = b"sip:bob@example.com"


@pytest.fixture
def world(tmp_path: Path) -> AuthWorld:
    return AuthWorld(tmp_path)


@pytest.fixture
def alice(world: AuthWorld) -> Phone:
    return Phone(world, b"alice", b"wonderland")


def test_register_with_correct_password_succeeds(world: AuthWorld, alice: Phone) -> None:
    challenges = alice.request_challenges()
    # RFC 8760: strongest first
    assert [challenge.algorithm for challenge in challenges] == [b"SHA-256", b"MD5"]
    assert {challenge.realm for challenge in challenges} == {b"example.com"}
    assert not any(challenge.stale for challenge in challenges)
    assert alice.send(headers=alice.authorization(challenges[0]))[0].status == 200
    assert world.location.count == 1
    assert world.count("sipherd:auth_accepted") == 1


def test_options_ping_to_server_is_not_challenged(world: AuthWorld, alice: Phone) -> None:
    """Monitors and trunks have no password and treat anything but 200 as a failure."""
    assert alice.send(b"OPTIONS", uri=b"sip:example.com")[0].status == 200
    assert alice.send(b"OPTIONS", uri=BOB)[0].status == 407


@pytest.mark.parametrize("algorithm", sorted(ALGORITHM_NAME_BY_ID))
@pytest.mark.parametrize("qop", [b"auth", b"auth-int"])
def test_every_algorithm_and_qop(tmp_path: Path, algorithm: int, qop: bytes) -> None:
    alice = Phone(AuthWorld(tmp_path, algorithms=(algorithm,), qop=qop), b"alice", b"wonderland")
    (challenge,) = alice.request_challenges()
    assert challenge.algorithm == ALGORITHM_NAME_BY_ID[algorithm]
    wrong = Phone(alice.world, b"alice", b"wonderbread").authorization(challenge, qop=qop, body=b"x")
    assert alice.send(headers=wrong, body=b"x")[0].status == 401
    right = alice.authorization(challenge, qop=qop, body=b"x")
    if qop == b"auth-int":
        assert alice.send(headers=right, body=b"y")[0].status == 401
    assert alice.send(headers=right, body=b"x")[0].status == 200
    assert len(challenge.nonce) == 44
    assert RESPONSE_HEX_LENGTHS[algorithm] in (32, 64)


def test_unknown_user_and_wrong_password_are_indistinguishable(world: AuthWorld) -> None:
    observed, worked = [], []
    for user in (b"alice", b"nobody"):
        phone = Phone(world, user, b"guess")
        phone.call_id = b"same"
        challenge = phone.request_challenges()[0]
        phone.send(headers=phone.authorization(challenge, nc=1))  # now both are cached
        before = world.auth.digest_verifier.hashes_computed_over_secrets
        response = phone.send(headers=phone.authorization(challenge, nc=2))[0]
        worked.append(world.auth.digest_verifier.hashes_computed_over_secrets - before)
        observed.append((response.status, [c._replace(nonce=b"") for c in challenges(response)]))
    assert observed[0] == observed[1]
    assert observed[0][0] == 401
    assert worked[0] == worked[1] == 2  # a wrong password is checked again on the path that rejects it
    assert world.count("sipherd:auth_wrong") == 4


def test_new_password_and_new_user_take_effect_within_seconds(world: AuthWorld, alice: Phone) -> None:
    assert alice.register() == 200
    carol = Phone(world, b"carol", b"christmas")
    assert carol.register() == 401
    world.database.users |= {b"alice": b"looking-glass", b"carol": b"christmas"}
    assert carol.register() == 401
    world.wait(4)  # a database result this recent is not queried again
    assert alice.register() == 200
    other = Phone(world, b"alice", b"looking-glass")
    other.call_id = b"other"
    assert other.register() == 200
    assert alice.register() == 401
    assert carol.register() == 200


def test_password_guessing_causes_limited_database_queries(world: AuthWorld, alice: Phone) -> None:
    guessers = [Phone(world, b"user%d" % number, b"guess") for number in range(50)]
    world.database.users |= {guesser.user: b"secret" for guesser in guessers}
    for _ in range(3):  # the third round causes as many queries as the second
        before = len(world.database.queries)
        assert [guesser.register() for guesser in guessers] == [401] * 50
        world.wait(4)
    assert len(world.database.queries) - before == 20


def test_failed_authentication_is_logged(world: AuthWorld) -> None:
    reported: list[str] = []
    world.worker.features[PolicyServices].bans = SimpleNamespace(count_wrong_password=reported.append)
    for user in (b"alice", b"Nobody"):
        assert Phone(world, user, b"guess").register() == 401
    guesser = Phone(world, b"alice", b"guess")
    guesser.call_id = b"another"
    elsewhere = guesser.authorization(guesser.request_challenges()[0], username=b'"alice@else.example"')
    assert guesser.send(headers=elsewhere)[0].status == 401
    logged = [fields for _, event, fields in world.log.events if event == "login refused"]
    context = {"source": PHONE.host, "realm": b"example.com"}
    assert logged == [
        {**context, "user": b"alice", "reason": "wrong password"},
        {**context, "user": b"Nobody", "reason": "no such user"},
        {**context, "user": b"alice@else.example", "reason": "no such user"},
    ]
    assert world.count("sipherd:refusals_password") == 3
    assert reported == 3 * [PHONE.host.decode()], "failures count towards a ban"


def test_forbidden_relay_attempt_is_logged(world: AuthWorld) -> None:
    mallory = Phone(world, b"mallory", b"")
    elsewhere = {"uri": b"sip:1@bank.example", "sender": b"sip:mallory@evil.example"}
    assert [message.status for message in mallory.send(b"MESSAGE", **elsewhere)] == [403]
    assert world.log.events[-1] == (
        "warning",
        "request refused",
        {"source": PHONE.host, "reason": b"Relay Forbidden", "method": "MESSAGE", "user": b"sip:mallory@evil.example"},
    )


BOTH, OLD = (MD5, SHA_256), b"baresip v1.0.0 (x86_64/linux)"


@pytest.mark.parametrize(
    ("configured", "agent", "algorithms"),
    [
        (BOTH, b"", [b"SHA-256", b"MD5"]),  # the strongest first
        ((*BOTH, SHA_512_256), b"", [b"SHA-512-256", b"SHA-256", b"MD5"]),
        (BOTH, OLD, [b"MD5"]),
        ((SHA_256,), OLD, [b"SHA-256"]),
        (BOTH, b"baresip v3.11.0 (x86_64/Linux)", [b"MD5"]),
        (BOTH, b"baresip v3.12.0 (x86_64/Linux)", [b"SHA-256", b"MD5"]),
        (BOTH, b"PJSUA v2.10 Linux-5.4", [b"MD5"]),
        (BOTH, b"PJSUA v2.11 Linux-5.4", [b"SHA-256", b"MD5"]),
        (BOTH, b"PJSUA v2.9 win32", [b"MD5"]),
        (BOTH, b"PJSUA v1.16 win32", [b"MD5"]),
        (BOTH, b"Janus WebRTC Server SIP Plugin 0.0.8", [b"MD5"]),
        (BOTH, b"Twinkle/1.10.2", [b"MD5"]),
        (BOTH, b"agent-transport/0.1.0", [b"MD5"]),
        (BOTH, b"webaresip v1.0.0", [b"SHA-256", b"MD5"]),
    ],
)
def test_user_agents_that_fail_on_sha256_are_offered_md5_only(tmp_path, configured, agent, algorithms):
    alice = Phone(AuthWorld(tmp_path, algorithms=configured), b"alice", b"wonderland")
    challenges = alice.request_challenges(headers=b"User-Agent: %b\r\n" % agent)
    assert [challenge.algorithm for challenge in challenges] == algorithms


# -- nonces -------------------------------------------------------------------------------------


def test_nonce_may_be_reused_with_unused_nc(world: AuthWorld, alice: Phone) -> None:
    challenge = alice.request_challenges()[0]
    for nc in (1, 2, 3, 10, 7, 8):
        assert alice.send(headers=alice.authorization(challenge, nc=nc))[0].status == 200
    assert world.count("sipherd:auth_challenges") == 1


def test_replay_is_rejected_on_any_worker(world: AuthWorld, alice: Phone) -> None:
    challenge = alice.request_challenges()[0]
    line = alice.authorization(challenge)
    assert alice.send(headers=line)[0].status == 200
    (again,) = alice.send(headers=line, contact=b"sip:thief@198.51.100.66")
    assert again.status == 401
    assert all(offer.stale for offer in challenges(again))
    world.start_worker()
    alice.source = ATTACKER
    (again,) = alice.send(headers=line, contact=b"sip:thief@198.51.100.66")
    assert again.status == 401
    assert world.count("sipherd:auth_replays") == 2


def test_retransmission_is_not_a_replay(world: AuthWorld, alice: Phone) -> None:
    line = alice.authorization(alice.request_challenges()[0])
    assert alice.send(headers=line)[0].status == 200
    alice.cseq -= 1
    assert alice.send(headers=line)[0].status == 200
    alice.cseq -= 1
    world.wait(33)
    assert alice.send(headers=line)[0].status == 401


@pytest.mark.parametrize(("port", "status"), [(5060, 200), (5061, 401)])
def test_retransmission_to_another_worker_needs_same_source_port(
    world: AuthWorld, alice: Phone, port: int, status: int
) -> None:
    line = alice.authorization(alice.request_challenges()[0])
    assert alice.send(headers=line)[0].status == 200
    world.start_worker()
    alice.cseq -= 1
    alice.source = address(f"203.0.113.7:{port}")
    assert alice.send(headers=line)[0].status == status


def test_nonce_counted_by_another_node_is_stale(world: AuthWorld, alice: Phone) -> None:
    used = []
    for node in (1, 2):
        world.nonces = DigestNonceIssuer(SIGNING_SECRET, 1, lifetime_ms=LIFETIME_MS, node_id=node)
        world.start_worker()
        if used:
            (response,) = alice.send(headers=alice.authorization(used[0], nc=2))
            assert response.status == 401
            assert all(challenge.stale for challenge in challenges(response))
        used = alice.request_challenges()
        assert alice.send(headers=alice.authorization(used[0]))[0].status == 200


def test_nonce_can_be_bound_to_source_ip(world: AuthWorld, alice: Phone) -> None:
    """The source port may differ, because a NAT can change it."""
    world.nonces = DigestNonceIssuer(SIGNING_SECRET, 1, lifetime_ms=LIFETIME_MS, binds_nonce_to_source=True)
    world.start_worker()
    challenge = alice.request_challenges()[0]
    for nc, (source, status) in enumerate((("203.0.113.7:9", 200), ("203.0.113.8:5060", 401)), 1):
        alice.source = address(source)
        assert alice.send(headers=alice.authorization(challenge, nc=nc))[0].status == status


def test_expired_nonce_is_stale(world: AuthWorld, alice: Phone) -> None:
    challenge = alice.request_challenges()[0]
    world.wait(301)
    (response,) = alice.send(headers=alice.authorization(challenge))
    assert response.status == 401
    renewed = challenges(response)
    assert all(offer.stale for offer in renewed)
    assert alice.send(headers=alice.authorization(renewed[0]))[0].status == 200
    assert world.count("sipherd:auth_stale") == 1


def test_forged_nonce_gets_new_challenge(world: AuthWorld, alice: Phone) -> None:
    challenge = alice.request_challenges()[0]
    for forged in (b"f" + challenge.nonce[1:], challenge.nonce[:-1], b""):
        (response,) = alice.send(headers=alice.authorization(challenge._replace(nonce=forged)))
        assert (response.status, [offer.stale for offer in challenges(response)]) == (401, [False] * 2)
    assert world.database.queries == []  # no database query without a valid nonce


def test_failed_invite_authentication_gets_407_again(world: AuthWorld, alice: Phone) -> None:
    sha, md5 = alice.request_challenges(INVITE, uri=BOB)
    right = alice.authorization(sha, INVITE, target=BOB)
    assert alice.send(INVITE, right, uri=BOB)[-1].status == 404
    wrong = [Phone(world, b"alice", b"x").authorization(challenge, INVITE, target=BOB) for challenge in (sha, md5)]
    forged = alice.authorization(sha._replace(nonce=b"1"), INVITE, target=BOB)
    for seconds, line in ((0, right), (0, wrong[0]), (0, wrong[1]), (0, forged), (301, right)):
        world.wait(seconds)
        assert alice.send(INVITE, line, uri=BOB)[-1].status == 407


def test_md5_only_phone_may_use_nonce_of_first_challenge(tmp_path: Path) -> None:
    world = AuthWorld(tmp_path, calculate_ha1=False, algorithms=(MD5, SHA_256, SHA_512_256))
    world.nonces = DigestNonceIssuer(SIGNING_SECRET, 1, lifetime_ms=LIFETIME_MS, binds_nonce_to_source=True)
    world.start_worker()
    world.auth.offer_only_algorithms_with_stored_ha1((True, True, False))
    world.database.columns[b"alice"] = [*compute_all_ha1s(b"alice", b"example.com", b"wonderland")]
    alice = Phone(world, b"alice", b"wonderland")
    sha, md5 = alice.request_challenges()
    assert alice.send(headers=alice.authorization(md5._replace(nonce=sha.nonce)))[0].status == 200


def test_nonce_is_valid_for_one_realm_only(world: AuthWorld, alice: Phone) -> None:
    sha, md5 = alice.request_challenges()
    crossed = alice.authorization(md5._replace(nonce=sha.nonce))  # a nonce is not bound to an algorithm
    assert alice.send(headers=crossed)[0].status == 200
    elsewhere = alice.authorization(sha._replace(realm=b"example.org"))
    assert alice.send(headers=elsewhere)[0].status == 401
    assert world.count("sipherd:auth_wrong") == 0


def test_nonce_is_accepted_by_node_with_same_secret(tmp_path: Path, alice: Phone) -> None:
    (tmp_path / "b").mkdir()
    sibling = AuthWorld(tmp_path / "b")
    challenge = alice.request_challenges()[0]
    alice.world = sibling
    assert alice.send(headers=alice.authorization(challenge))[0].status == 200


# -- Scope of the credentials ---------------------------------------------------------------------


def test_digest_uri_mismatch_is_accepted_without_check_uri(tmp_path: Path) -> None:
    alice = Phone(AuthWorld(tmp_path, check_uri=False), b"alice", b"wonderland")
    line = alice.authorization(alice.request_challenges()[0], target=b"sip:sbc.example.org")
    assert alice.send(headers=line)[0].status == 200


@pytest.mark.parametrize("to", [BOB, b"sip:anonymous@example.com"])
def test_register_for_another_users_aor_gets_403(world: AuthWorld, alice: Phone, to: bytes) -> None:
    line = alice.authorization(alice.request_challenges()[0])
    (response,) = alice.send(headers=line, to=to)
    assert (response.status, response.reason) == (403, b"Forbidden auth ID")
    assert world.location.count == 0
    assert world.count("sipherd:auth_not_owner") == 1


def test_register_for_foreign_domain_gets_404_without_challenge(world: AuthWorld, alice: Phone) -> None:
    (response,) = alice.send(uri=b"sip:example.org", to=b"sip:alice@example.org")
    assert (response.status, response.reason) == (404, b"Not Found")
    assert world.count("sipherd:auth_challenges") == 0


def test_user_may_register_own_aliases_and_uris(world: AuthWorld, alice: Phone) -> None:
    world.database.aliases[b"sales", b"example.com"] = (b"alice", b"example.com")
    world.database.uris[b"alice"] = [b"alice.smith", b"desk", b"reception"]
    challenge = alice.request_challenges()[0]
    for nc, name in enumerate((b"s%61les", b"rec%65ption", b"bob", b"smith"), 1):
        alice.call_id = name
        line = alice.authorization(challenge, nc=nc)
        messages = alice.send(headers=line, to=b"sip:%b@example.com" % name)
        assert messages[-1].status == (403 if name in (b"bob", b"smith") else 200)
    assert world.location.count == 2
    world.wait(4)
    query_count = len(world.database.queries)
    assert alice.send(headers=alice.authorization(challenge, nc=9), to=b"sip:sales@example.com")
    assert len(world.database.queries) == query_count, "alias results are cached for longer"


def test_digest_username_may_include_domain(world: AuthWorld, alice: Phone) -> None:
    """The domain is case-insensitive, and the phone may have hashed the user name alone."""
    world.database.domains = [b"example.com"]
    challenge = alice.request_challenges()[0]
    names = {b"alice@Example.COM": 200, b"alice@else.example": 401, b"nobody@example.com": 401}
    names[b"@example.com"] = 401
    for nc, (name, status) in enumerate(names.items(), 1):
        line = alice.authorization(challenge, nc=nc, username=b'"%b"' % name)
        assert alice.send(headers=line)[0].status == status
    assert all(name for _, (name, _) in world.database.queries)


def test_nonce_table_evictions_are_counted(world: AuthWorld) -> None:
    world.nonce_table = NonceTable.create(None, 1, LIFETIME_MS, START_UNIX_TIME_MS - 1_000_000)
    world.start_worker()
    for number in range(world.nonce_table.capacity + 1):
        phone = Phone(world, b"alice", b"wonderland")
        phone.call_id = b"%d" % number
        assert phone.register() == 200
        world.wait(1)
    assert world.count("sipherd:nonces_evicted") == world.nonce_table.evicted_nonce_count > 0


def test_invite_is_authenticated_and_own_credentials_are_removed(world: AuthWorld, alice: Phone) -> None:
    bob = Phone(world, b"bob", b"builder")
    bob.source = ATTACKER
    assert bob.register(contact=b"sip:bob@198.51.100.66:5060") == 200
    (message,) = alice.send(INVITE, uri=BOB, to=BOB)
    assert message.status == 407
    foreign = b'Proxy-Authorization: Digest username="alice", realm="other", nonce="1", uri="sip:x"'
    foreign += b', response=""\r\n'
    line = alice.authorization(challenges(message)[0], INVITE, target=BOB)
    alice.cseq += 1
    bearer = b"Authorization: Bearer 7\r\n"
    first, _, rest = alice.build_request(INVITE, bearer + foreign, uri=BOB, to=BOB).partition(b"\r\n")
    sent = world.deliver(first + b"\r\n" + 2 * line + rest, PHONE)  # in any header position
    (forwarded,) = [datagram.message for datagram in sent if datagram.to == ATTACKER]
    assert forwarded.named(b"Proxy-Authorization") == [foreign[21:-2]]
    assert forwarded.named(b"Authorization") == [b"Bearer 7"]


def test_forwarded_register_keeps_credentials_for_upstream_registrar(tmp_path: Path) -> None:
    async def policy(request: sipherd.Request) -> None:
        if await request.authorize():
            request.relay("sip:198.51.100.66:5060")

    alice = Phone(AuthWorld(tmp_path, policy=policy), b"alice", b"wonderland")
    line = alice.authorization(alice.request_challenges()[0])
    sent = alice.world.deliver(alice.build_request(b"REGISTER", line), PHONE)
    (forwarded,) = [datagram.message for datagram in sent if datagram.to == ATTACKER]
    assert forwarded.named(b"Authorization") == [line[15:-2]]


def test_call_from_foreign_domain_to_local_user_is_not_challenged(world: AuthWorld) -> None:
    outsider = Phone(world, b"zoe", b"")
    messages = outsider.send(INVITE, uri=BOB, to=BOB, sender=b"sip:zoe@example.org")
    assert messages[-1].status == 404


# -- Multiple and unusual Authorization headers ---------------------------------------------------


def test_strongest_credentials_for_own_realm_are_used(world: AuthWorld, alice: Phone) -> None:
    sha, md5 = alice.request_challenges()
    other = alice.authorization(sha._replace(realm=b"example.org"))
    wrong = Phone(world, b"alice", b"wrong").authorization(md5)
    right = alice.authorization(sha)
    assert alice.send(headers=other + wrong + right)[0].status == 200
    assert alice.send(headers=alice.authorization(sha, nc=2) + wrong)[0].status == 200
    basic = b"Authorization: Basic YWxpY2U6d29uZGVybGFuZA==\r\n"
    assert alice.send(headers=basic)[0].status == 401
    assert alice.send(headers=basic * 8)[0].status == 401
    assert alice.send(headers=basic * 9)[0].status == 400


@pytest.mark.parametrize("algorithm", [b"AKAv1-MD5", b"SHA-1", b"MD5-", b'""'])
def test_unknown_algorithm_is_rejected(alice: Phone, algorithm: bytes) -> None:
    line = alice.authorization(alice.request_challenges()[1], algorithm=algorithm)
    assert alice.send(headers=line)[0].status in (400, 401)


@pytest.mark.parametrize("algorithm", sorted(ALGORITHM_NAME_BY_ID))
def test_rfc2069_digest_is_accepted_only_if_allowed(tmp_path: Path, algorithm: int) -> None:
    """It is never accepted with a -sess algorithm."""
    for allowed in (False, True):
        (directory := tmp_path / str(allowed)).mkdir()
        world = AuthWorld(directory, allow_rfc2069=allowed, algorithms=(algorithm,))
        alice = Phone(world, b"alice", b"wonderland")
        (challenge,) = alice.request_challenges()
        line = alice.authorization(challenge, qop=b"", cnonce=b"")
        is_taken = allowed and not challenge.algorithm.endswith(b"-sess")
        assert alice.send(headers=line)[0].status == (200 if is_taken else 401)
        # without nc, a nonce is valid for one request only
        assert alice.send(headers=line)[0].status == 401
        assert world.count("sipherd:auth_replays") == is_taken
        assert alice.send(headers=alice.authorization(challenge))[0].status == (401 if is_taken else 200)
        assert alice.send(headers=alice.authorization(challenge, nc=2))[0].status == 200


def test_qop_that_was_not_offered_is_rejected(world: AuthWorld, alice: Phone) -> None:
    line = alice.authorization(alice.request_challenges()[0], qop=b"auth-int")
    assert alice.send(headers=line)[0].status == 401


def test_either_offered_qop_is_accepted(tmp_path: Path) -> None:
    alice = Phone(AuthWorld(tmp_path, qop=b"auth,auth-int"), b"alice", b"wonderland")
    assert b'qop="auth,auth-int"' in alice.send()[0].data
    for qop in (b"auth", b"auth-int"):
        assert alice.send(headers=alice.authorization(alice.request_challenges()[0], qop=qop))[0].status == 200


HOSTILE = (b"'", b'"', b"\\", b"%00", b"\x00", b"--", b";", "😀".encode(), b"\xff\xfe", b"\xbf\x27")


@pytest.mark.parametrize("piece", HOSTILE)
def test_sql_injection_in_username_is_bound_as_value_or_rejected(world: AuthWorld, alice: Phone, piece: bytes) -> None:
    challenge = alice.request_challenges()[0]
    for name in (piece, b"alice" + piece, piece + b" OR 1=1", b"' UNION SELECT " + piece):
        mallory = Phone(world, b"alice", b"x")
        line = mallory.authorization(challenge, username=b'"' + name + b'"')
        messages = alice.send(headers=line)
        assert [response.status for response in messages] in ([400], [401])
        if world.database.queries:
            assert world.database.queries[-1][1][0] == name
            name.decode()
    assert world.location.count == 0


# -- the database ---------------------------------------------------------------------------------


def test_ha1_columns_work_like_plaintext_password(tmp_path: Path) -> None:
    world = AuthWorld(tmp_path, calculate_ha1=False)
    md5, sha, _ = compute_all_ha1s(b"alice", b"example.com", b"wonderland")
    world.database.columns[b"alice"] = [md5.upper() + b" ", sha, md5]  # the last value is invalid for its column
    alice = Phone(world, b"alice", b"wonderland")
    for challenge in alice.request_challenges():
        assert alice.send(headers=alice.authorization(challenge, nc=int(challenge.algorithm == b"MD5") + 1))
    assert world.count("sipherd:auth_accepted") == 2
    own = compute_all_ha1s(b"bob", b"example.com", b"builder")[0]
    world.database.columns[b"bob"] = [own, b"not a hash", None]
    bob = Phone(world, b"bob", b"builder")
    (response,) = bob.send(headers=bob.authorization(bob.request_challenges()[0]))
    assert world.count("sipherd:auth_no_hash") == 1
    assert "login refused" not in [event for _, event, _ in world.log.events], (
        "a missing hash is not logged as a wrong password"
    )
    (weaker,) = challenges(response)  # the user may have the other hash
    assert (weaker.algorithm, weaker.stale) == (b"MD5", True)
    assert bob.send(headers=bob.authorization(weaker))[0].status == 200
    carol = Phone(world, b"carol", b"nobody")  # an unknown user gets the same response
    (response,) = carol.send(headers=carol.authorization(carol.request_challenges()[0]))
    assert [offer._replace(nonce=weaker.nonce) for offer in challenges(response)] == [weaker]
    (response,) = carol.send(headers=carol.authorization(challenges(response)[0]))
    assert [offer.stale for offer in challenges(response)] == [False, False]
    assert world.count("sipherd:auth_no_hash") == 1, "an unknown user does not count as a missing hash"
    world.wait(4)
    query_count = len(world.database.queries)
    assert bob.register() == 401
    assert len(world.database.queries) == query_count, "the cache knows that the user has only the other hash"


def test_placeholder_for_missing_hash_never_authenticates(tmp_path: Path) -> None:
    """The placeholder is public, and the same for all missing hashes and unknown users."""
    world = AuthWorld(tmp_path, calculate_ha1=False)
    md5, *_ = compute_all_ha1s(b"bob", b"example.com", b"builder")
    world.database.columns[b"bob"] = [md5, None, None]
    world.database.users = {}
    for name in (b"bob", b"nobody"):
        phone = Phone(world, name, b"")
        challenge = phone.request_challenges()[0]
        for nc in (1, 2):  # the second time the user's hashes are cached
            line = phone.authorization(challenge, nc=nc, ha1=DUMMY_HA1S[1])
            assert phone.send(headers=line)[0].status == 401


@pytest.mark.parametrize(
    ("offered", "kind", "has_md5"),
    [((SHA_256, MD5), 1, True), ((SHA_256,), 0, True), ((SHA_256, MD5), 0, False)],
    ids=["stronger", "not configured", "not offered"],
)
def test_missing_hash_is_logged_as_failure_if_no_fallback_is_offered(tmp_path, offered, kind, has_md5):
    world = AuthWorld(tmp_path, calculate_ha1=False, algorithms=offered)
    world.auth.offer_only_algorithms_with_stored_ha1((has_md5, True, False))
    ha1s = compute_all_ha1s(b"bob", b"example.com", b"builder")
    world.database.columns[b"bob"] = [ha1 if ha1 == ha1s[kind] else None for ha1 in ha1s]
    bob = Phone(world, b"bob", b"builder")
    assert bob.send(headers=bob.authorization(bob.request_challenges()[-1]))[0].status == 401
    assert [event for _, event, _ in world.log.events] == ["login refused"]


def test_user_with_empty_password_cannot_authenticate(world: AuthWorld) -> None:
    world.database.users[b"carol"] = b""
    assert Phone(world, b"carol", b"").register() == 401
    assert world.log.events[-1][1] == "login refused"
    world.database.users[b"carol"] = b"christmas"
    world.wait(4)
    carol = Phone(world, b"carol", b"christmas")
    carol.call_id = b"another"
    assert carol.register() == 200, "her first password takes effect at once"


@pytest.mark.parametrize("seconds", [500, 10_000])  # within the cache TTL, and after it
def test_cached_users_authenticate_while_database_is_down(world: AuthWorld, alice: Phone, seconds: int) -> None:
    assert alice.register() == 200
    world.database.is_down = True
    world.wait(seconds)
    assert alice.register() == 200
    world.wait(4)
    bob = Phone(world, b"bob", b"builder")
    challenge = bob.request_challenges()[0]
    (response,) = bob.send(headers=bob.authorization(challenge))
    assert response.status == 503
    assert response.named(b"Retry-After") == [b"5"]
    assert world.count("sipherd:auth_unavailable") == 1
    assert world.count("sipherd:refusals_database") == 1
    query_count = len(world.database.queries)
    assert bob.send(headers=bob.authorization(challenge, nc=2))[0].status == 503
    assert alice.register() == 200
    assert len(world.database.queries) == query_count  # no new query during the backoff
    world.database.is_down = False
    world.wait(3)
    assert bob.send(headers=bob.authorization(challenge, nc=3))[0].status == 200


def test_hanging_database_yields_503_for_uncached_user_after_2_seconds(world: AuthWorld, alice: Phone) -> None:
    world.database.is_unresponsive = True
    assert alice.send(headers=alice.authorization(alice.request_challenges()[0])) == []
    late = world.wait(2.5)
    assert [datagram.message.status for datagram in late] == [503]
    assert world.auth.user_lookup.waiters_by_cache_key == {}
    bob = Phone(world, b"bob", b"builder")
    bob.call_id = b"bob"
    assert bob.register() == 503, "fails at once, because no query is tried for a second"


def test_password_change_is_noticed_by_cache_refresh(world: AuthWorld, alice: Phone) -> None:
    assert alice.register() == 200
    world.database.users[b"alice"] = b"looking glass"
    world.wait(500)
    assert alice.register() == 200  # the cached password still applies and is refreshed
    assert alice.register() == 401
    alice.password = b"looking glass"
    assert alice.register() == 200


def test_challenge_amplification_is_limited(world: AuthWorld, alice: Phone) -> None:
    request = alice.build_request(b"REGISTER")
    (response,) = world.deliver(request, PHONE)
    assert len(response.data) <= 1.8 * len(request)


# -- Other policy API calls -----------------------------------------------------------------------


def test_policy_may_resolve_alias_and_challenge_any_request(tmp_path: Path) -> None:
    seen: list[tuple[bool, bytes]] = []

    async def policy(request: sipherd.Request) -> None:
        seen.append((await request.alias_lookup(), str(request.uri).encode()))
        request.challenge(realm="elsewhere", www=True)

    world = AuthWorld(tmp_path, policy=policy)
    world.database.aliases[b"sales", b"example.com"] = (b"A lice", b"example.com")
    zoe = Phone(world, b"zoe", b"")
    world.database.failing_users = {b"eve"}
    for number, user in enumerate((b"s%61les", b"bob", b"eve")):
        zoe.call_id = b"call-%d" % number
        (response,) = zoe.send(b"OPTIONS", uri=b"sip:%b@example.com" % user)
        assert response.status == 401
        assert {challenge.realm for challenge in challenges(response)} == {b"elsewhere"}
    others = [(False, b"sip:%b@example.com" % name) for name in (b"bob", b"eve")]
    assert seen == [(True, b"sip:A%20lice@example.com"), *others]
    for uri in (b"sip:example.com", b"tel:+4930"):
        zoe.send(b"MESSAGE", uri=uri)
    assert len(world.database.queries) == 3, "URIs without a user cause no alias query"
    world.database.aliases[b"odd", b"example.org"] = (b"bob", b"example.com\r\nX: y")
    assert (zoe.send(b"MESSAGE", uri=b"sip:odd@example.org")[0].status, len(seen)) == (400, 5)


# -- Cases that cannot be decided -------------------------------------------------------------


def test_only_algorithms_with_stored_hashes_are_offered(tmp_path: Path) -> None:
    world = AuthWorld(tmp_path, calculate_ha1=False)
    alice = Phone(world, b"alice", b"wonderland")
    for has_sha, names in ((False, [b"MD5"]), (True, [b"SHA-256", b"MD5"])):
        world.auth.offer_only_algorithms_with_stored_ha1((True, has_sha, False))
        assert [challenge.algorithm for challenge in alice.request_challenges()] == names
    world.auth.offer_only_algorithms_with_stored_ha1((False, False, False))
    assert len(alice.request_challenges()) == 2, "with no users yet, all algorithms are offered"
    world.worker.features[
        PolicyServices
    ].find_password = world.auth.offer_only_algorithms_with_stored_ha1  # a password callback supports all algorithms
    world.auth.offer_only_algorithms_with_stored_ha1((True, False, False))
    assert len(alice.request_challenges()) == 2


@pytest.mark.parametrize(
    ("hashes", "again"),
    [((True, True, True), [(b"MD5", True)]), ((False, True, True), [(b"SHA-512-256", False), (b"SHA-256", False)])],
)
def test_failure_is_challenged_with_weaker_algorithms_in_use(tmp_path, hashes, again):
    world = AuthWorld(tmp_path, calculate_ha1=False, algorithms=(MD5, SHA_256, SHA_512_256))
    world.auth.offer_only_algorithms_with_stored_ha1(hashes)
    guesser = Phone(world, b"alice", b"guess")
    (response,) = guesser.send(headers=guesser.authorization(guesser.request_challenges()[1]))
    assert [(challenge.algorithm, challenge.stale) for challenge in challenges(response)] == again


def test_sess_variant_is_not_a_separate_hash(tmp_path: Path) -> None:
    """It is not offered after a failure, and it does not hide a weaker hash that a user has."""
    world = AuthWorld(tmp_path, calculate_ha1=False, algorithms=(MD5, SHA_256, SHA_256_SESS))
    world.database.columns[b"bob"] = [compute_all_ha1s(b"bob", b"example.com", b"builder")[0], None, None]
    bob = Phone(world, b"bob", b"builder")
    (again,) = challenges(bob.send(headers=bob.authorization(bob.request_challenges()[1]))[0])
    assert (again.algorithm, world.log.events) == (b"MD5", [])


def test_request_handed_to_another_worker_is_not_a_failed_attempt(world: AuthWorld, alice: Phone) -> None:
    line = alice.authorization(alice.request_challenges()[0])
    world.worker.hand_over_to_call_id_owner = lambda listener, source, data: True
    assert alice.send(headers=line) == []
    assert (world.count("sipherd:auth_wrong"), world.log.events, world.database.queries) == (0, [], [])


def test_plaintext_passwords_offer_every_algorithm(alice: Phone) -> None:
    alice.world.auth.offer_only_algorithms_with_stored_ha1((True, False, False))  # type: ignore[attr-defined]
    assert len(alice.request_challenges()) == 2


@pytest.mark.parametrize("failing_user", [b"sales", b"alice"])
def test_failed_identity_lookup_gets_503(world: AuthWorld, alice: Phone, failing_user: bytes) -> None:
    """Either the alias query or the query for the user's other URIs fails."""
    assert alice.register() == 200
    world.database.failing_users = {failing_user}
    line = alice.authorization(alice.request_challenges(to=b"sip:sales@example.com")[0])
    (response,) = alice.send(headers=line, to=b"sip:sales@example.com")
    assert response.status == 503, "not 403, after which a phone stops retrying"
    assert response.named(b"Retry-After") == [b"5"]
    assert world.count("sipherd:auth_unavailable") == 1
    assert (world.count("sipherd:auth_accepted"), world.location.count) == (1, 1), (
        "only the first REGISTER was accepted"
    )


def test_no_capacity_to_wait_for_password_query_gets_503(tmp_path: Path) -> None:
    world = AuthWorld(tmp_path, transaction_capacity=2)
    world.database.is_unresponsive = True
    alice, bob = Phone(world, b"alice", b"wonderland"), Phone(world, b"bob", b"builder")
    lines = [phone.authorization(phone.request_challenges()[0]) for phone in (alice, bob)]
    assert alice.send(headers=lines[0]) == []
    (response,) = bob.send(headers=lines[1])
    assert (response.status, response.named(b"Retry-After")) == (503, [b"5"])
    world.database.complete_queries()
    assert [datagram.message.status for datagram in world.collect_sent_messages()] == [200]


def test_no_capacity_to_wait_for_alias_query_gets_503(tmp_path: Path) -> None:
    world = AuthWorld(tmp_path, transaction_capacity=2)
    alice, bob = Phone(world, b"alice", b"wonderland"), Phone(world, b"bob", b"builder")
    assert alice.register() == 200
    world.wait(40)
    world.database.is_unresponsive = True
    sales = b"sip:sales@example.com"
    line = alice.authorization(alice.request_challenges(to=sales)[0])
    assert bob.send(headers=bob.authorization(bob.request_challenges()[0])) == []
    assert [message.status for message in alice.send(headers=line, to=sales)] == [503]
    assert len(world.database.pending_queries) == 1, "no query is sent for a request that cannot wait"


def test_policy_sends_challenge_itself(tmp_path: Path) -> None:
    """The realm is that of the address to be authenticated, unless the policy gives one.

    The challenge never has stale=true, which would make a phone resend the same password forever.
    """

    async def policy(request: sipherd.Request) -> None:
        request.challenge(*(["sales"] if request.method == "MESSAGE" else []))

    world = AuthWorld(tmp_path, policy=policy, domains=(b"example.com", b"example.org"))
    alice, to = Phone(world, b"alice", b"wonderland"), b"sip:alice@example.org"
    challenges = [alice.request_challenges(method, to=to)[0] for method in (b"REGISTER", b"INVITE", b"MESSAGE")]
    assert [(challenge.header, challenge.realm, challenge.stale) for challenge in challenges] == [
        (b"Authorization", b"example.org", False),
        (b"Proxy-Authorization", b"example.com", False),
        (b"Proxy-Authorization", b"sales", False),
    ]


def test_password_does_not_authorize_identity_in_foreign_domain(tmp_path: Path) -> None:
    """This holds although foreign callers are challenged with the local realm."""

    async def policy(request: sipherd.Request) -> None:
        if await request.authorize():
            request.reply(200)

    alice = Phone(AuthWorld(tmp_path, policy=policy), b"alice", b"wonderland")
    withheld = b"sip:anonymous@anonymous.invalid"  # belongs to no user
    names = {b"sip:alice@example.com": 200, b"sip:alice@bank.example": 403, withheld: 200}
    for sender, status in names.items():
        line = alice.authorization(alice.request_challenges(b"MESSAGE", sender=sender)[0], b"MESSAGE")
        assert alice.send(b"MESSAGE", line, sender=sender)[-1].status == status


def test_p_preferred_identity_does_not_authorize_another_users_from(world: AuthWorld, alice: Phone) -> None:
    """The callee sees From, so another header identifies the caller only if From is anonymous."""
    header = b"P-Preferred-Identity: <sip:alice@example.com>\r\n"
    call = {"uri": b"sip:x@example.org", "sender": BOB}
    challenge = alice.request_challenges(INVITE, headers=header, **call)[0]
    line = alice.authorization(challenge, INVITE, target=b"sip:x@example.org")
    assert alice.send(INVITE, header + line, **call)[-1].status == 403


@pytest.mark.parametrize(
    ("options", "host", "domain"),
    [
        ({"realm": b"office"}, b"example.com", b"example.com"),
        ({"realm": b"office", "use_domain": False}, b"example.org", b"example.org"),
        # any sender can invent that subdomain
        ({"use_domain": False}, b"shop.example.org", b"example.com"),
        # alice has no row in that domain
        ({"realm": b"example.com"}, b"shop.example.org", b"example.com"),
        ({}, b"bank.example", b"example.com"),
    ],
)
def test_authenticated_aor_when_any_identity_is_allowed(tmp_path, options, host, domain):
    async def policy(request: sipherd.Request) -> None:
        user = await request.authorize(check_user=False)
        if user is not None:
            request.reply(200, user.aor)

    world = AuthWorld(tmp_path, policy=policy, **options)
    for domains in (world.worker.server_identity.domains, world.registrar_rules.domains):
        domains.load_rows([[b"example.org", None, b"1"]])
    world.database.domains = [b"example.com", None]
    alice, to = Phone(world, b"alice", b"wonderland"), b"sip:bob@" + host
    line = alice.authorization(alice.request_challenges(to=to)[0])
    assert alice.send(headers=line, to=to)[0].reason == b"alice@" + domain


def test_authenticated_aor_does_not_depend_on_realm(tmp_path: Path) -> None:
    async def policy(request: sipherd.Request) -> None:
        user = await request.authorize()
        if user is not None:
            request.reply(200, user.aor)

    alice = Phone(AuthWorld(tmp_path, policy=policy, realm=b"office"), b"alice", b"wonderland")
    line = alice.authorization(alice.request_challenges()[0])
    assert alice.send(headers=line)[0].reason == b"alice@example.com"


def test_busy_nonce_table_lock_gets_503(world: AuthWorld) -> None:
    """Another worker holds the lock.

    No request may pass without its nonce use being counted, and a 503 does not make a phone discard
    its password.
    """
    world.nonce_table = NonceTable.create(None, 1, LIFETIME_MS, START_UNIX_TIME_MS - 1_000_000)
    world.start_worker()
    world.nonce_table.arena.lock(4096)
    try:
        alice = Phone(world, b"alice", b"wonderland")
        assert alice.register() == 503
    finally:
        world.nonce_table.arena.unlock(4096)
    assert world.count("sipherd:lock_timeouts") == 1
    assert alice.register() == 200


@pytest.mark.parametrize(
    ("use_domain", "host", "realm"),
    [
        (True, b"example.org", b"example.org"),
        (True, b"shop.example.org", b"shop.example.org"),
        (False, b"example.org", b"example.org"),
        (False, b"shop.example.org", b"example.com"),
    ],
)
def test_each_domain_is_a_realm(tmp_path: Path, use_domain: bool, host: bytes, realm: bytes) -> None:
    world = AuthWorld(tmp_path, use_domain=use_domain)
    for domains in (world.worker.server_identity.domains, world.worker.registrar.rules.domains):
        domains.load_rows([[b"example.org", None, b"1"]])
    challenges = Phone(world, b"alice", b"").request_challenges(to=b"sip:alice@" + host)
    assert {challenge.realm for challenge in challenges} == {realm}


def test_register_fails_after_domain_is_removed(world: AuthWorld) -> None:
    every = (world.worker.server_identity.domains, world.worker.registrar.rules.domains)
    alice, to = Phone(world, b"alice", b"wonderland"), b"sip:alice@example.net"
    for domains in every:
        domains.load_rows([[b"example.net", None, None]])
    challenge = alice.request_challenges(to=to, uri=b"sip:example.net")[0]
    statuses = []
    for nc in (1, 2, 3):
        line = alice.authorization(challenge, nc=nc, target=b"sip:example.net")
        statuses.append(alice.send(headers=line, to=to, uri=b"sip:example.net")[-1].status)
        if nc == 2:
            for domains in every:
                domains.load_rows([])
    assert statuses[:2] == [200, 200]
    assert statuses[2] != 200


def test_authorization_header_for_own_401_is_removed_from_invite(tmp_path: Path) -> None:
    """A policy may challenge a caller with 401, as it does for REGISTER."""

    async def policy(request: sipherd.Request) -> None:
        if await request.authorize(www=True):
            request.relay("sip:198.51.100.66:5060")

    alice = Phone(AuthWorld(tmp_path, policy=policy), b"alice", b"wonderland")
    call = {"uri": BOB, "to": BOB}
    challenge = alice.request_challenges(INVITE, **call)[0]
    alice.cseq += 1
    text = alice.build_request(INVITE, alice.authorization(challenge, INVITE, target=BOB), **call)
    (forwarded,) = [datagram.message for datagram in alice.world.deliver(text, PHONE) if datagram.to == ATTACKER]
    assert forwarded.named(b"Authorization") == []


@pytest.mark.parametrize("www", [True, False])
@pytest.mark.parametrize(("method", "checked"), [(b"REGISTER", "to"), (INVITE, "sender"), (b"MESSAGE", "sender")])
@pytest.mark.parametrize("foreign", ["to", "sender"])
def test_method_decides_which_address_the_user_must_own(tmp_path: Path, www, method, checked, foreign) -> None:
    async def policy(request: sipherd.Request) -> None:
        if await request.authorize(www=www):
            request.reply(486)

    alice = Phone(AuthWorld(tmp_path, policy=policy), b"alice", b"wonderland")
    addresses = dict.fromkeys(("to", "sender"), b"sip:alice@example.com") | {foreign: BOB}
    challenge = alice.request_challenges(method, **addresses)[0]
    response = alice.send(method, alice.authorization(challenge, method), **addresses)[-1]
    assert response.status == (403 if foreign == checked else 486)


def test_register_with_the_to_tag_of_its_challenge_is_authenticated(world: AuthWorld, alice: Phone) -> None:
    def send(headers: bytes) -> int:
        alice.cseq += 1
        text = re.sub(rb"(\nTo: [^\r]*)", rb"\1;tag=copied", alice.build_request(b"REGISTER", headers))
        return world.deliver(text, PHONE)[-1].message.status

    assert (send(b""), world.location.count) == (401, 0)
    assert (send(alice.authorization(alice.request_challenges()[0])), world.location.count) == (200, 1)


def test_anonymous_caller_is_challenged_with_realm_of_own_domain(tmp_path: Path) -> None:
    zoe = Phone(AuthWorld(tmp_path, domains=(b"example.com", b"example.org")), b"zoe", b"")
    header = b"P-Preferred-Identity: <sip:zoe@example.org>\r\n"
    challenges = zoe.request_challenges(INVITE, headers=header, uri=BOB, sender=b"sip:anonymous@anonymous.invalid")
    assert {challenge.realm for challenge in challenges} == {b"example.org"}


def test_realm_set_by_policy_applies_to_all_domains(tmp_path: Path) -> None:
    async def policy(request: sipherd.Request) -> None:
        if await request.authorize(realm="office"):
            request.reply(200)

    alice = Phone(AuthWorld(tmp_path, policy=policy), b"alice", b"wonderland")
    challenges = alice.request_challenges(to=b"sip:alice@example.net")
    assert {challenge.realm for challenge in challenges} == {b"office"}
    assert alice.send(headers=alice.authorization(challenges[0]), to=b"sip:alice@office")[0].status == 200
