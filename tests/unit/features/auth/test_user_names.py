"""Tests for matching digest user names, realms and addresses of record to a user."""

from __future__ import annotations

from itertools import product
from pathlib import Path

import pytest

import sipherd
from proxy.features.auth.user_queries import ALLOWED_URIS_QUERY_KIND, AliasQuery, AllowedUrisQuery, SubscriberQuery
from proxy.sip.digest import compute_all_ha1s
from proxy.sip.digest_algorithms import ALGORITHM_NAME_BY_ID, MD5
from tests.support.calls.world import use_policy
from tests.support.features.digest_auth import AuthWorld, Phone, challenges

INVITE = b"INVITE"

BOB = b"sip:bob@example.com"


@pytest.fixture
def node(tmp_path: Path) -> AuthWorld:
    return AuthWorld(tmp_path)


@pytest.fixture
def alice(node: AuthWorld) -> Phone:
    return Phone(node, b"alice", b"wonderland")


@pytest.mark.parametrize(
    ("method", "uri", "signed", "right"),
    [
        (b"REGISTER", b"sip:example.com:5060;transport=udp", b"sip:example.com", True),
        (b"REGISTER", b"sip:example.com", b"sip:192.0.2.100", True),
        (b"REGISTER", b"sip:example.com", b"sip:alice@example.com", True),
        (b"REGISTER", b"sip:example.com", b"sip:EXAMPLE.com", True),
        (b"REGISTER", b"sip:example.com", b"sip:example.org", False),
        (b"REGISTER", b"sip:example.com", b"example.com", False),
        (b"INVITE", b"sip:bob@example.com;user=phone", b"sip:bob@example.com", True),
        (b"INVITE", b"sip:%2B49@example.com", b"sip:+49@example.com", True),
        (b"INVITE", b"sip:bob@192.0.2.77;user=phone", b"sip:bob@192.0.2.77", True),
        (b"INVITE", b"sip:+49@example.com", b"sip:%2B49@example.com", True),
        (b"INVITE", b"tel:+4930", b"TEL:+4930", True),
        (b"INVITE", b"tel:+49900", b"tel:+4930", False),
        (b"INVITE", b"tel:+49900", b"sip:example.com", False),
        (b"INVITE", b"sip:0900@example.com", b"sip:bob@example.com", False),
        (b"INVITE", b"sip:0900@example.com", b"sip:example.com", False),
        (b"INVITE", b"sip:bob@example.org", b"sip:bob@example.com", False),
        # neither domain is local
        (b"INVITE", b"sip:bob@example.org", b"sip:bob@example.net", False),
    ],
)
def test_accepted_digest_uri_variants(node, alice, method, uri, signed, right):
    challenge = alice.request_challenges(method, uri=uri)[0]
    responses = alice.send(method, alice.authorization(challenge, method, target=signed), uri=uri)
    assert (responses[-1].status not in (401, 407)) is right
    assert node.count("sipherd:auth_other_uri") == (not right)


@pytest.mark.parametrize("hashed", [b"alice", b"alice@example.com"])
@pytest.mark.parametrize("calculate", [True, False])
def test_digest_username_may_include_domain(tmp_path, hashed, calculate):
    node = AuthWorld(tmp_path, calculate_ha1=calculate, algorithms=(MD5,))
    hashes = [compute_all_ha1s(name, b"example.com", b"pw")[0] for name in (b"alice", b"alice@example.com")]
    row = [b"pw", hashes[0], None, None, hashes[1]]
    node.database.rows_of[b"alice", b"example.com"] = row
    node.database.users = {}
    phone = Phone(node, b"alice", b"pw")
    (challenge,) = phone.request_challenges()
    ha1 = compute_all_ha1s(hashed, b"example.com", b"pw")[0]
    line = phone.authorization(challenge, ha1=ha1, username=b'"alice@example.com"')
    assert phone.send(headers=line)[0].status == 200
    line = phone.authorization(challenge, nc=2, ha1=ha1, username=b'"alice@example.com"')
    assert phone.send(headers=line, to=BOB)[-1].status == 403
    other_domain_line = phone.authorization(challenge, nc=3, ha1=ha1, username=b'"alice@example.org"')
    assert phone.send(headers=other_domain_line)[0].status == 401


def test_cache_keys_of_different_users_never_collide():
    """Covers equal names in two domains or realms, and ambiguous name/domain boundaries."""
    users = list(product((b"alice", b"Alice", b"malice"), (b"a.co", b"a.com")))
    queries = [kind(*user) for kind in (AliasQuery, AllowedUrisQuery) for user in users]
    queries += [
        SubscriberQuery(user, realm, domain, use_domain=True, calculate_ha1=True, full_name=full)
        for (user, domain), realm in product(users, (b"a.co", b"a.com", b"office", b"ma.com"))
        for full in (b"", user + b"@" + domain)
    ]
    assert len({query.cache_key for query in queries}) == len(queries)


def test_email_style_username_may_have_realm_appended(tmp_path):
    domains = (b"example.com", b"example.org")
    node = AuthWorld(tmp_path, realm=b"example.com", domains=domains, algorithms=(MD5,))
    node.database.users = {}
    node.database.rows_of[b"a@mail.example", b"example.com"] = [b"pw", None, None, None]
    phone, to = (Phone(node, b"a@mail.example@example.com", b"pw"), b"sip:a%40mail.example@example.com")
    (challenge,) = phone.request_challenges(to=to)
    assert phone.send(headers=phone.authorization(challenge), to=to)[-1].status == 200


@pytest.mark.parametrize(("realm", "status"), [(b"example.com", 403), (b"office", 200)])
def test_user_exists_in_all_domains_only_if_its_own_is_no_tenant(tmp_path, realm, status):
    node = AuthWorld(tmp_path, realm=realm, domains=(b"example.com", b"example.org"), algorithms=(MD5,))
    node.database.users = {}
    node.database.rows_of[b"dave", realm] = [b"pw", None, None, None]
    node.database.rows_of[b"dave", b"example.org"] = [b"other", None, None, None]
    phone, to = Phone(node, b"dave@" + realm, b"pw"), b"sip:dave@example.org"
    (challenge,) = phone.request_challenges(to=to)
    assert phone.send(headers=phone.authorization(challenge), to=to)[-1].status == status


def test_one_realm_for_two_domains(tmp_path):
    """The second domain comes from the domain table and accepts subdomains."""
    node = AuthWorld(tmp_path, realm=b"example.com", algorithms=(MD5,))
    for domains in (node.worker.server_identity.domains, node.registrar_rules.domains):
        domains.load_rows([[b"example.org", None, b"1"]])
    database = node.database
    database.users = {}
    for domain, password in ((b"example.com", b"one"), (b"a.example.org", b"two")):
        database.rows_of[b"carol", domain] = [password, None, None, None]
    database.rows_of[b"dave", b"example.com"] = [b"three", None, None, None]
    statuses = {}
    users = (b"carol", b"one"), (b"carol", b"two"), (b"dave", b"three"), (b"erin", b"guess")
    for name, password in (*users, (b"carol@a.example.org", b"2")):
        phone = Phone(node, name, password.replace(b"2", b"two"))
        for domain in (b"example.com", b"a.example.org"):
            phone.call_id = password + domain
            to = b"sip:%b@%b" % (name.partition(b"@")[0], domain)
            (challenge,) = phone.request_challenges(to=to)
            statuses[password, domain] = phone.send(headers=phone.authorization(challenge), to=to)[-1].status
    assert statuses == {
        (b"one", b"example.com"): 200,
        (b"one", b"a.example.org"): 401,  # a different carol
        (b"two", b"example.com"): 401,
        (b"two", b"a.example.org"): 200,
        (b"three", b"example.com"): 200,
        (b"three", b"a.example.org"): 403,  # another tenant, although no user has this name there
        (b"guess", b"example.com"): 401,
        (b"guess", b"a.example.org"): 401,
        (b"2", b"example.com"): 401,
        (b"2", b"a.example.org"): 200,  # also with the domain in the user name
    }
    node.wait(4)
    # refreshes the cache entry of the other carol
    assert Phone(node, b"carol", b"guess").register() == 401
    database.rows_of[b"carol", b"a.example.org"] = [b"new", None, None, None]
    phone, to = Phone(node, b"carol", b"new"), b"sip:carol@a.example.org"
    phone.call_id = b"new"
    assert phone.send(headers=phone.authorization(phone.request_challenges(to=to)[0]), to=to)[-1].status == 200


@pytest.mark.parametrize(
    ("name", "domain", "written"),
    [
        (b"dave", b"example.org", b"dave"),
        (b"dave", b"example.com", b"dave"),
        (b"dave", b"example.com", b"dave@example.com"),
        (b"d@example.org", b"example.com", b"d@example.org"),
    ],
)
def test_missing_hash_is_not_logged_as_wrong_password_in_any_domain(tmp_path, name, domain, written):
    """The user is found in the realm's domain, or by a user name that includes a domain."""
    domains = (b"example.com", b"example.org")
    node = AuthWorld(tmp_path, realm=b"example.com", domains=domains, calculate_ha1=False)
    md5 = compute_all_ha1s(name, b"example.com", b"pw")[0]
    node.database.rows_of[name, domain] = [None, md5, None, None]
    phone, to = Phone(node, written, b"guess"), b"sip:dave@example.org"
    for challenge, reasons in zip(phone.request_challenges(to=to, sender=to), ([], ["wrong password"]), strict=True):
        assert phone.send(headers=phone.authorization(challenge), to=to, sender=to)[-1].status == 401
        logged = [(fields["realm"], fields["reason"]) for _, _, fields in node.log.events]
        assert logged == [(b"example.com", reason) for reason in reasons]


@pytest.mark.parametrize("domains", [(b"example.com",), (b"192.0.2.100", b"example.com")])
def test_user_is_recognised_at_server_ip_address(tmp_path, domains):
    node = AuthWorld(tmp_path, domains=domains, algorithms=(MD5,))
    node.database.domains = [b"example.com"]
    phone = Phone(node, b"alice", b"wonderland")
    to = b"sip:alice@192.0.2.100"
    (challenge,) = phone.request_challenges(to=to, uri=b"sip:192.0.2.100")
    assert challenge.realm == b"example.com"
    line = phone.authorization(challenge, target=b"sip:192.0.2.100")
    assert phone.send(headers=line, to=to, uri=b"sip:192.0.2.100")[0].status == 200


def test_hashes_made_for_ip_address_realm_still_work(tmp_path):
    """Version 0.1.0 used the IP address as realm, so existing hashes were computed for it."""
    old, new = b"192.0.2.100", b"example.com"
    node = AuthWorld(tmp_path, domains=(old, new), calculate_ha1=False)
    for realm, password in ((old, b"old"), (new, b"of a namesake")):
        ha1 = compute_all_ha1s(b"alice", realm, password)[0]
        node.database.rows_of[b"alice", realm] = [None, ha1, None, None]
    phone, to = Phone(node, b"alice", b"guess"), b"sip:alice@192.0.2.100"
    offers = phone.request_challenges(to=to)[:1]
    for _ in range(4):
        offers += challenges(phone.send(headers=phone.authorization(offers[-1]), to=to)[0])[:1]
    assert [(offer.realm, offer.algorithm, offer.stale) for offer in offers] == [
        *((new, b"SHA-256", False), (new, b"MD5", True)),
        *((old, b"SHA-256", True), (old, b"MD5", True)),
        (new, b"SHA-256", False),  # nothing is left to try
    ]
    phone.password, challenge = b"old", offers[3]
    assert phone.send(headers=phone.authorization(challenge), to=to)[0].status == 200
    call = {"uri": b"sip:x@198.51.100.66", "sender": to}
    own = challenge._replace(header=b"Proxy-Authorization")
    line = phone.authorization(own, b"MESSAGE", nc=2, target=call["uri"])
    (sent,) = node.deliver(phone.build_request(b"MESSAGE", line, **call), phone.source)
    assert (sent.line, sent.header("Proxy-Authorization")) == ("MESSAGE sip:x@198.51.100.66", None)
    (first,) = Phone(node, b"bob", b"").request_challenges(b"MESSAGE", **call)[1:]
    line = phone.authorization(first, b"MESSAGE", target=call["uri"])
    assert {offer.realm for offer in challenges(phone.send(b"MESSAGE", line, **call)[0])} == {old}
    for seconds in (0, 301):  # first a used nonce, then an expired one
        node.wait(seconds)
        again = challenges(phone.send(headers=phone.authorization(challenge), to=to)[0])
        assert {(offer.realm, offer.stale) for offer in again} == {(old, True)}
    line = phone.authorization(challenge._replace(nonce=b"of version 0.1.0"))
    assert {offer.realm for offer in challenges(phone.send(headers=line, to=to)[0])} == {old}


def test_ip_address_is_no_fallback_realm_if_realm_is_configured(tmp_path):
    node = AuthWorld(tmp_path, realm=b"office", domains=(b"192.0.2.100", b"example.com"), algorithms=(MD5,))
    phone, to = Phone(node, b"alice", b"guess"), b"sip:alice@192.0.2.100"
    challenge = phone.request_challenges(to=to)[0]
    for realm in (b"office", b"192.0.2.100"):
        (response,) = phone.send(headers=phone.authorization(challenge._replace(realm=realm)), to=to)
        assert [(offer.realm, offer.stale) for offer in challenges(response)] == [(b"office", False)]


def test_alias_resolves_to_user_of_right_domain(tmp_path):
    """Both domains share one realm; only one of them has a user dave."""
    node = AuthWorld(tmp_path, realm=b"example.com", domains=(b"example.com", b"example.org"), algorithms=(MD5,))
    database = node.database
    database.users = {}
    for name, domain in (
        (b"carol", b"example.com"),
        (b"carol", b"example.org"),
        (b"dave", b"example.com"),
        (b"erin", b"example.org"),
    ):
        database.rows_of[name, domain] = [name + domain, None, None, None]
    database.aliases = {
        (b"carols", b"example.org"): (b"carol", b"example.com"),
        (b"daves", b"example.org"): (b"dave", b"example.com"),
        (b"erins", b"example.org"): (b"erin", b"example.org"),
    }
    for name, domain, status in (
        (b"carol", b"example.org", 403),
        (b"dave", b"example.com", 200),
        (b"erin", b"example.org", 200),
    ):
        phone, to = Phone(node, name, name + domain), b"sip:%bs@example.org" % name
        (challenge,) = phone.request_challenges(to=to)
        assert phone.send(headers=phone.authorization(challenge), to=to)[-1].status == status
        if status == 403:
            assert database.queries[-1] == (ALLOWED_URIS_QUERY_KIND, [name, domain])


def test_alias_ownership_without_use_domain(tmp_path):
    domains = (b"example.com", b"example.org")
    node = AuthWorld(tmp_path, realm=b"example.com", domains=domains, use_domain=False)
    phone = Phone(node, b"alice", b"wonderland")
    for alias, user, status in (
        (b"sales", (b"alice", b"example.com"), 200),
        (b"boss", (b"bob", b"example.com"), 403),
        (b"chief", (b"Alice", b"example.com"), 403),
        (b"partner", (b"alice", b"elsewhere.example"), 403),
    ):
        node.database.aliases[alias, b"example.org"], to = user, b"sip:%b@example.org" % alias
        line = phone.authorization(phone.request_challenges(to=to)[0])
        assert phone.send(headers=line, to=to)[-1].status == status


# -- Attacks with or without a valid password: names, realms and headers --


def test_uri_without_user_belongs_to_no_user(node, alice):
    """It cannot be registered. A caller using it as From is anonymous and must authenticate."""
    challenge = alice.request_challenges()[0]
    for nc, nobody in enumerate((b"sip:example.com", b"sip:@example.com", b"sip:%20@example.com")):
        line = alice.authorization(challenge, nc=nc + 1)
        assert alice.send(headers=line, to=nobody)[-1].status in (400, 403)
    (rejection,) = alice.send(INVITE, uri=BOB, sender=b"sip:example.com")
    line = alice.authorization(challenges(rejection)[0], INVITE, target=BOB)
    assert alice.send(INVITE, line, uri=BOB, sender=b"sip:example.com")[-1].status == 404
    assert node.location.count == 0


def test_rows_of_user_equal_only_by_collation_are_ignored(node, alice):
    """MariaDB ignores case and trailing spaces; sipherd compares bytes."""
    node.database.uris[b"alice"] = [b"reception"]
    node.database.uri_row_owner = b"Alice "
    line = alice.authorization(alice.request_challenges()[0])
    assert alice.send(headers=line, to=b"sip:reception@example.com")[-1].status == 403


@pytest.mark.parametrize(
    "sender",
    [
        *(b"sip:bob@example.com:9999", b"sips:bob@example.com", b"sip:bob@EXAMPLE.com;x=1"),
        *(b"sip:%62ob@example.com", b"sip:bob:pw@example.com", b"sip:bob;p=1@example.com"),
        *(b"sip:bob@192.0.2.100:5060", b"sip:BOB@example.com", b"sip:bob%00@example.com", BOB),
    ],
)
def test_every_spelling_of_local_from_is_challenged(node, alice, sender):
    (challenged,) = alice.send(INVITE, uri=BOB, sender=sender)
    assert challenged.status == 407
    challenge = next(offer for offer in challenges(challenged) if offer.realm == b"example.com")
    responses = alice.send(INVITE, alice.authorization(challenge, INVITE, target=BOB), uri=BOB, sender=sender)
    assert responses[-1].status == 403
    assert node.count("sipherd:refusals_other_user") == 1


def test_username_that_needs_uri_escaping(node):
    for name, escaped in (
        (b"J\xc3\xbcrg", b"J%c3%BCrg"),
        (b"\xf0\x9f\x8d\x84", b"%F0%9F%8D%84"),
        (b"50%25", b"50%2525"),
        (b"a b", b"a%20b"),
    ):
        node.database.users[name] = b"x"
        phone = Phone(node, name, b"x")
        phone.call_id = name.hex().encode()
        to = b"sip:%b@example.com" % escaped
        line = phone.authorization(phone.request_challenges(to=to, sender=to)[0])
        assert phone.send(headers=line, to=to, sender=to)[-1].status == 200
    for name in (b"%61lice", b"a%40b"):  # as a URI these names denote another user
        node.database.users[name] = b"x"
        thief = Phone(node, name, b"x")
        line = thief.authorization(thief.request_challenges()[0])
        assert thief.send(headers=line, to=b"sip:%b@example.com" % name)[-1].status == 403


def test_port_in_aor_does_not_create_another_record(node, alice):
    challenge = alice.request_challenges()[0]
    for nc, port in enumerate((b"", b":5060", b":9999"), 1):
        line = alice.authorization(challenge, nc=nc)
        assert alice.send(headers=line, to=b"sip:alice@example.com" + port)[-1].status == 200
    assert node.location.count == 1


def test_uri_table_names_apply_only_to_own_domain(tmp_path):
    """Alice of example.com may use "reception" there, but not in another tenant's domain."""
    node = AuthWorld(tmp_path, domains=(b"example.com", b"example.net"))
    node.database.uris[b"alice"] = [b"reception"]
    seen: list[object] = []

    async def policy(request: sipherd.Request) -> None:
        seen.append(await request.authorize(realm="example.com"))

    use_policy(node, policy)
    alice = Phone(node, b"alice", b"wonderland")
    challenge = alice.request_challenges()[0]
    for nc, to in enumerate((b"sip:reception@example.net", b"sip:alice@example.net")):
        alice.call_id = to
        line = alice.authorization(challenge, nc=nc + 1)
        assert alice.send(headers=line, to=to)[-1].status == 403
    assert seen == [None] * 3


@pytest.mark.parametrize(
    ("realm", "host"), [(b"example.com", b"example.net"), (b"example.com", b"bank.example"), (None, b"bank.example")]
)
def test_phone_cannot_choose_its_realm(tmp_path, realm, host):
    """It could otherwise claim any domain, because a plaintext password matches every realm."""

    async def policy(request: sipherd.Request) -> None:
        if await request.authorize(realm=realm and realm.decode()):
            request.reply(200)

    domains = (b"example.com", b"example.net")
    node = AuthWorld(tmp_path, policy=policy, domains=domains, use_domain=bool(realm))
    alice, sender = Phone(node, b"alice", b"wonderland"), b"sip:alice@" + host
    challenge = alice.request_challenges(b"MESSAGE", sender=sender)[0]
    line = alice.authorization(challenge._replace(realm=host), b"MESSAGE")
    again = challenges(alice.send(b"MESSAGE", line, sender=sender)[0])
    assert {(offer.realm, offer.stale) for offer in again} == {(b"example.com", False)}
    guess = Phone(node, b"alice", b"guess").authorization(again[-1], b"MESSAGE")
    again = challenges(alice.send(b"MESSAGE", guess, sender=sender)[0])
    assert {(offer.realm, offer.stale) for offer in again} == {(b"example.com", False)}


def test_invented_subdomains_do_not_fill_the_cache(tmp_path):
    node = AuthWorld(tmp_path, use_domain=False, algorithms=(MD5,))
    for domains in (node.worker.server_identity.domains, node.registrar_rules.domains):
        domains.load_rows([[b"example.com", None, b"1"]])
    guesser = Phone(node, b"alice", b"guess")
    for number in range(10):
        to = b"sip:alice@s%d.example.com" % number
        challenge = guesser.request_challenges(to=to)[0]
        response = guesser.send(headers=guesser.authorization(challenge), to=to)[-1]
        assert {offer.realm for offer in challenges(response)} == {b"example.com"}
    assert node.table.count == 1
    alice = Phone(node, b"alice", b"wonderland")
    alice.call_id = b"another"
    to = b"sip:alice@s1.example.com"
    assert alice.send(headers=alice.authorization(alice.request_challenges(to=to)[0]), to=to)[-1].status == 200


def test_proxy_authorization_does_not_satisfy_401(node, alice):
    line = alice.authorization(alice.request_challenges()[0])
    assert alice.send(headers=b"Proxy-" + line)[-1].status == 401
    assert alice.send(headers=line)[-1].status == 200


def test_first_of_two_credentials_for_own_realm_decides(node, alice):
    """With the same algorithm the first header is used, whatever follows it."""
    challenge = alice.request_challenges()[0]
    wrong = Phone(node, b"alice", b"guess")
    both = alice.authorization(challenge, nc=1) + wrong.authorization(challenge, nc=2)
    assert alice.send(headers=both)[-1].status == 200
    both = wrong.authorization(challenge, nc=3) + alice.authorization(challenge, nc=4)
    assert alice.send(headers=both)[-1].status == 401


def test_algorithm_downgrade_is_rejected(tmp_path):
    """Credentials for an algorithm that was not offered fail even with the right password."""
    node = AuthWorld(tmp_path, algorithms=(max(ALGORITHM_NAME_BY_ID),))
    alice = Phone(node, b"alice", b"wonderland")
    (challenge,) = alice.request_challenges()
    for algorithm in (b"MD5", b"SHA-256", b"MD5-sess"):
        weak = challenge._replace(algorithm=algorithm)
        assert alice.send(headers=alice.authorization(weak))[-1].status == 401
    assert node.location.count == 0


def test_digest_uri_of_server_is_rejected_for_initial_hidden_invite(tmp_path):
    """The server's address stands for the other party only inside a topology-hidden dialog."""

    async def policy(request: sipherd.Request) -> None:
        request.hide_topology()
        if await request.authorize():
            request.reply(200)

    alice = Phone(AuthWorld(tmp_path, policy=policy), b"alice", b"wonderland")
    call = {"uri": b"sip:0900@example.com"}
    challenge = alice.request_challenges(INVITE, **call)[0]
    for nc, (signed, status) in enumerate(((b"sip:example.com", 407), (call["uri"], 200)), 1):
        line = alice.authorization(challenge, INVITE, nc=nc, target=signed)
        assert alice.send(INVITE, line, **call)[-1].status == status
