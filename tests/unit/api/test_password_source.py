"""Tests for passwords from a policy's `find_password`, handled like those from a database."""

from __future__ import annotations

import pytest

from proxy.api.password_source import build_subscriber_rows
from proxy.errors import ConfigError
from proxy.features.auth.subscriber import pack_ha1s
from proxy.features.auth.user_queries import SubscriberQuery
from proxy.sip.digest import compute_all_ha1s
from sipherd.testing.fake_worker import Sent
from sipherd.testing.policy_kit import PolicyKit, credentials
from tests.support.policy_text import EVERY_REQUEST
from tests.support.sip.wire import md5_hex_digest
from workers.policy.policy_script import load_policy

POLICY = """
import sipherd

PASSWORDS = {"alice": "secret", "bob": "0xHA1", "odd": 5, "none": ""}

@sipherd.password_source
async def find_password(server, name, realm):
    server.count("asked")
    answer = await server.http_get("http://192.0.2.80/")
    if not answer.ok:
        raise (OSError if name == "alice" else LookupError)(answer.failure)
    await server.sleep(0.5)
    if name == "broken":
        raise KeyError(name)
    return PASSWORDS.get(name)

@sipherd.on_every_request(default_checks=False)
async def route(request):
    if await request.authorize():
        request.reply(200)
"""


@pytest.fixture
def kit(tmp_path):
    script = tmp_path / "policy.py"
    script.write_text(POLICY.replace("HA1", md5_hex_digest("bob:example.com:secret")))
    kit = PolicyKit(script)
    kit.web.answers["http://192.0.2.80/"] = (200, b"")
    return kit


def authenticate(kit: PolicyKit, user: str, password: str = "secret") -> list[Sent]:
    return kit.request("INVITE", "sip:1@example.com", caller=f"sip:{user}@example.com", password=password)


def status(sent: list[Sent]) -> int:
    return sent[-1].message.status


@pytest.mark.parametrize("user", ["alice", "bob"])
def test_correct_password_authenticates(kit, user):
    assert status(authenticate(kit, user)) == 100
    assert status(kit.advance(0.6)) == 200
    assert status(authenticate(kit, user)) == 200  # cached
    assert status(authenticate(kit, user, "guess")) == 407
    assert kit.count("policy:asked") == 1


def test_digest_username_may_include_domain(kit):
    call = {"caller": "sip:alice@example.com"}
    (challenge,) = kit.request("INVITE", "sip:1@example.com", **call)
    user = "alice@example.com"
    line = credentials(challenge.message, "INVITE", "sip:1@example.com", user, "secret")
    name, _, value = line.partition(": ")
    kit.request("INVITE", "sip:1@example.com", headers={name: value}, **call)
    assert status(kit.advance(2)) == 200


@pytest.mark.parametrize(
    ("stored_in", "admitted"), [("example.com", ["example.com"]), ("office", ["example.com", "example.net"])]
)
def test_user_of_a_shared_realm_stays_in_its_domain(tmp_path, stored_in, admitted):
    lookup = f"PASSWORDS.get(name) if realm == {stored_in!r} else None"
    (script := tmp_path / "realm.py").write_text(POLICY.replace("PASSWORDS.get(name)", lookup))
    settings, domains = tmp_path / "sipherd.toml", ["example.com", "example.net"]
    # calculate_ha1 applies only to the database table
    settings.write_text('[auth]\nrealm = "office"\ncalculate_ha1 = true\n[metrics]\ncounters = ["asked"]\n')
    kit = PolicyKit(script, settings=settings, domains=domains)
    kit.web.answers["http://192.0.2.80/"] = (200, b"")
    for domain in domains:
        sent = kit.request("INVITE", f"sip:1@{domain}", caller=f"sip:alice@{domain}", password="secret")
        assert (200 in [each.message.status for each in sent + kit.advance(2)]) == (domain in admitted)


def test_unknown_user_is_challenged_like_wrong_password(kit):
    authenticate(kit, "nobody")
    unknown_user_responses = kit.advance(0.6)
    authenticate(kit, "alice", "guess")
    wrong = kit.advance(0.6)
    assert status(unknown_user_responses) == status(wrong) == 407
    assert len(unknown_user_responses[-1].data) == len(wrong[-1].data) + len("nobody") - len("alice")


def test_failing_password_source_uses_cache_or_yields_503(kit):
    authenticate(kit, "alice")
    kit.advance(700)  # longer than the cache TTL
    kit.web.answers.clear()
    assert status(authenticate(kit, "alice")) == 200
    assert status(authenticate(kit, "bob")) == 503
    assert "'work': 'find_password'" in kit.log[-1]
    kit.advance(2)
    assert [status(authenticate(kit, name)) for name in ("carol", "dave")] == [503, 503]
    assert kit.count("policy:asked") == 3, "the source is not queried for a moment after each failure"


def test_slow_password_source_times_out_with_503(tmp_path):
    (script := tmp_path / "slow.py").write_text(POLICY.replace("sleep(0.5)", "sleep(9)"))
    kit = PolicyKit(script)
    kit.web.answers["http://192.0.2.80/"] = (200, b"")
    authenticate(kit, "alice")
    assert (status(kit.advance(2.1)), kit.count("sipherd:auth_fetch_failures")) == (503, 1)


def test_error_in_find_password_fails_only_that_lookup(kit):
    authenticate(kit, "broken")
    assert status(kit.advance(0.6)) == 503
    assert "KeyError" in kit.log[-1]
    for user in ("odd", "none"):
        authenticate(kit, user)
        assert status(kit.advance(0.6)) == 503
    authenticate(kit, "alice")
    assert status(kit.advance(0.6)) == 200


def test_username_with_domain_gets_all_hashes():
    names = b"alice", b"office", b"example.com"
    full = b"alice@example.com"
    query = SubscriberQuery(*names, use_domain=True, calculate_ha1=False, full_name=full)
    assert query.encode_result_rows(build_subscriber_rows(query, "pw")) == pack_ha1s(
        compute_all_ha1s(full, b"office", b"pw")
    )


@pytest.mark.parametrize(
    ("password", "hashes"),
    [
        (b"0x" + b"aB" * 16, [b"aB" * 16, None, None]),
        (b"0x" + b"a" * 64, [None, b"a" * 64, None]),
        (b"0x" + b"a" * 33, [*compute_all_ha1s(b"alice", b"example.com", b"0x" + b"a" * 33)]),
        (b"p " * 128, [*compute_all_ha1s(b"alice", b"example.com", b"p " * 128)]),
    ],
)
def test_ha1_is_stored_in_column_of_its_algorithm(password, hashes):
    query = SubscriberQuery(b"alice", b"example.com", use_domain=True, calculate_ha1=False)
    assert build_subscriber_rows(query, password)[0][3:6] == hashes
    with pytest.raises(ValueError, match="1 to 256 bytes"):
        build_subscriber_rows(query, b"p" * 257)
    with pytest.raises(TypeError, match="a password must be str or bytes, not bytearray"):
        build_subscriber_rows(query, bytearray(password))


def test_find_password_must_be_async(tmp_path):
    file = tmp_path / "policy.py"
    file.write_text(f"{EVERY_REQUEST}    pass\n@sipherd.password_source\ndef find_password(s, n, r): pass\n")
    with pytest.raises(ConfigError, match="password_source must decorate `async def"):
        load_policy(file)


def test_aliases_still_come_from_database(kit):
    kit.users.aliases["sip:sales@example.com"] = "sip:alice@example.com"
    for name, expected in (("sales", 200), ("bob", 403)):
        call = {"caller": f"sip:{name}@example.com"}
        (challenge,) = kit.request("INVITE", "sip:1@example.com", **call)
        line = credentials(challenge.message, "INVITE", "sip:1@example.com", "alice", "secret")
        header, _, value = line.partition(": ")
        sent = kit.request("INVITE", "sip:1@example.com", headers={header: value}, **call)
        assert status([*sent, *kit.advance(2)]) == expected
