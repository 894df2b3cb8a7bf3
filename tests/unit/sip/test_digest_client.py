"""Client-side responses to digest challenges, checked against the RFC examples."""

from __future__ import annotations

import hashlib

import pytest

from proxy.sip.digest_client import MAX_CHALLENGES, DigestClient, parse_challenge
from proxy.sip.message import Message
from proxy.sip.message import parse as parse_message
from tests.support.sip.wire import md5_hex_digest

# RFC 7616 §3.9.1
HEAD = (
    'Digest realm="http-auth@example.org", qop="auth, auth-int", '
    'nonce="7ypf/xlj9XXwfDPEoM4URrv/xwf94BcCAzFZH4GiTo0v", '
    'opaque="FQhe/qaU925kfnzjCev0ciny7QMkPqMAFRtzCUYo5tdS", algorithm='
)
CNONCE = b"f2/wE4q74E6zIJEtWaHKaf5wv/H5QzzpXusqGemxURZJ"
GET = (b"GET", b"/dir/index.html", CNONCE)
IN_MD5 = b"8ca523f5e9506fed4657c9700eebdbec"
IN_SHA_256 = b"753927fa0e85d155564e2e272a28d1802ca10daf4496794697cf8db5856cb6c1"


def challenge_response(*challenges: str, status: int = 401) -> Message:
    name = "WWW-Authenticate" if status == 401 else "Proxy-Authenticate"
    lines = [
        f"SIP/2.0 {status} Who are you",
        "Via: SIP/2.0/UDP 192.0.2.1;branch=z9hG4bK1",
        "From: <sip:a@example.com>;tag=1",
        "To: <sip:b@example.com>;tag=2",
        "Call-ID: 1",
        "CSeq: 1 INVITE",
        *(f"{name}: {value}" for value in challenges),
    ]
    return parse_message("\r\n".join([*lines, "", ""]).encode())


def mufasa(password: bytes = b"Circle of Life") -> DigestClient:
    return DigestClient(b"Mufasa", password)


def authorization_params(login: DigestClient, body: bytes = b"") -> list[dict[bytes, bytes]]:
    lines = login.authorization_headers(*GET, body).splitlines()
    return [parse_challenge(line.partition(b": ")[2]) for line in lines]


def respond_to(*challenges: str, password: bytes = b"Circle of Life") -> dict[bytes, bytes]:
    credentials = mufasa(password)
    assert credentials.accept_challenge(challenge_response(*challenges))
    (params,) = authorization_params(credentials)
    return params


@pytest.mark.parametrize(("algorithm", "response"), [("MD5", IN_MD5), ("SHA-256", IN_SHA_256)])
def test_the_examples_of_rfc_7616(algorithm, response):
    params = respond_to(HEAD + algorithm)
    assert params[b"response"] == response
    assert params[b"opaque"] == b"FQhe/qaU925kfnzjCev0ciny7QMkPqMAFRtzCUYo5tdS"
    assert (params[b"qop"], params[b"nc"], params[b"cnonce"]) == (b"auth", b"00000001", CNONCE)


@pytest.mark.parametrize(("algorithm", "name"), [("MD5-sess", "md5"), ("SHA-256-sess", "sha256")])
def test_sess_algorithms_use_a_session_ha1(algorithm, name):
    """HA1 also covers nonce and cnonce (RFC 7616 §3.4.2)."""

    def digest(*texts: bytes) -> bytes:
        return hashlib.new(name, b":".join(texts)).hexdigest().encode()

    params = respond_to(HEAD + algorithm)
    nonce, realm = params[b"nonce"], b"http-auth@example.org"
    secret = digest(digest(b"Mufasa", realm, b"Circle of Life"), nonce, CNONCE)
    expected = digest(secret, nonce, b"00000001", CNONCE, b"auth", digest(*GET[:2]))
    assert (params[b"algorithm"], params[b"response"]) == (algorithm.encode(), expected)


def test_strongest_known_algorithm_is_chosen():
    assert respond_to(HEAD + "MD5", HEAD + "X-NEW", HEAD + "sha-256")[b"algorithm"] == b"SHA-256"
    assert respond_to(HEAD + "SHA-256", HEAD + "SHA-512-256")[b"algorithm"] == b"SHA-512-256"
    both = (f'Digest realm="{realm}", nonce="1"' for realm in ("first", "second"))
    assert respond_to(*both)[b"realm"] == b"first"


def test_stored_ha1_replaces_the_password_only_for_its_algorithm():
    stored = b"0x3d78807defe7de2157e2b0b6573a855f"  # an MD5 HA1
    for written in (stored, b"0x" + stored[2:].upper()):
        params = respond_to(HEAD + "SHA-256", HEAD + "MD5", password=written)
        assert (params[b"algorithm"], params[b"response"]) == (b"MD5", IN_MD5)
    assert not mufasa(stored).accept_challenge(challenge_response(HEAD + "SHA-256"))
    assert not mufasa(b"0x" + stored[2:] * 2).accept_challenge(challenge_response(HEAD + "MD5"))


def test_auth_int_covers_the_body():
    challenge = 'Digest realm="r", nonce="n", qop="auth-int"'
    credentials = mufasa()
    assert credentials.accept_challenge(challenge_response(challenge))
    (with_body,), (without,) = (authorization_params(credentials, b"v=0"), authorization_params(credentials))
    assert with_body[b"qop"] == without[b"qop"] == b"auth-int"
    # md5(md5(Mufasa:r:Circle of Life):n:00000001:cnonce:auth-int:md5(GET:uri:md5(v=0)))
    assert with_body[b"response"] == b"4018a37b070aba6287e5dd428ba74e2c"
    assert without[b"response"] == b"6f7154043f2fe4176d25554f3ccdeab0"  # nc 2, and md5()


def test_challenge_without_qop_uses_the_rfc_2069_form():
    params = respond_to('Digest realm="a \\"b\\"", nonce="n", opaque=""')
    assert (params[b"realm"], params[b"opaque"]) == (b'a "b"', b"")
    assert {*params} == {*b"username realm nonce uri response algorithm opaque".split()}
    ha1, ha2 = md5_hex_digest('Mufasa:a "b":Circle of Life'), md5_hex_digest("GET:/dir/index.html")
    assert params[b"response"].decode() == md5_hex_digest(f"{ha1}:n:{ha2}")
    assert respond_to('Digest realm="r", nonce="n", algorithm=MD5-sess')[b"cnonce"] == CNONCE


def test_quotes_and_backslashes_round_trip():
    credentials = DigestClient(b'dom\\"a"', b"secret")
    assert credentials.accept_challenge(challenge_response(r'Digest realm="r\\", nonce="n\"", opaque="\\\"o"'))
    (params,) = authorization_params(credentials)
    texts = [params[name] for name in (b"username", b"realm", b"nonce", b"opaque")]
    assert texts == [b'dom\\"a"', b"r\\", b'n"', b'\\"o']


def test_keywords_are_case_insensitive_and_tab_is_whitespace():
    assert respond_to('DIGEST\trealm="r", Nonce="n", QOP="auth-int, AUTH"')[b"qop"] == b"auth"


def test_unsupported_challenges_are_ignored():
    unknown = 'Digest realm="x", nonce="1", qop="auth-conf"'
    for value in ("Basic realm=x, nonce=1", 'Digest realm="x"', HEAD + "TOKEN", "Digest", unknown):
        assert not mufasa().accept_challenge(challenge_response(value))


def test_second_challenge_is_a_rejection_unless_stale():
    credentials = mufasa()
    assert credentials.accept_challenge(challenge_response('Digest realm="r", nonce="1"'))
    assert not credentials.accept_challenge(challenge_response('Digest realm="r", nonce="2", stale=false'))
    assert credentials.accept_challenge(challenge_response('Digest realm="r", nonce="3", stale=TRUE'))
    assert [params[b"nonce"] for params in authorization_params(credentials)] == [b"3"]


def test_each_challenging_realm_gets_its_credentials():
    credentials = mufasa()
    assert credentials.accept_challenge(challenge_response('Digest realm="proxy", nonce="1"', status=407))
    assert credentials.accept_challenge(challenge_response('Digest realm="server", nonce="2"'))
    assert credentials.accept_challenge(challenge_response('Digest realm="another proxy", nonce="3"', status=407))
    names = [line.partition(b":")[0] for line in credentials.authorization_headers(*GET).splitlines()]
    assert names == [b"Proxy-Authorization", b"Authorization", b"Proxy-Authorization"]


def test_repeated_stale_challenges_are_limited():
    credentials = mufasa()
    old = challenge_response('Digest realm="r", nonce="1", stale=true')
    assert [credentials.accept_challenge(old) for _ in range(MAX_CHALLENGES + 1)] == [True] * MAX_CHALLENGES + [False]


def test_nonce_count_increments_per_use():
    credentials = mufasa()
    assert credentials.accept_challenge(challenge_response(HEAD + "MD5"))
    assert [authorization_params(credentials)[0][b"nc"] for _ in range(10)][::9] == [b"00000001", b"0000000a"]
    assert credentials.accept_challenge(
        challenge_response('Digest realm="http-auth@example.org", nonce=2, qop=auth', status=407)
    )
    assert [params[b"nc"] for params in authorization_params(credentials)] == [b"0000000b", b"00000001"]
