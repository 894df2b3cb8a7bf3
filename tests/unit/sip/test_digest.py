"""Digest authentication: RFC test vectors, challenges and credential parsing."""

from __future__ import annotations

import hashlib
import tracemalloc

import pytest

from proxy.errors import BadMessage
from proxy.limits import bounds
from proxy.sip.credentials import Credentials, parse_credentials
from proxy.sip.digest import DUMMY_HA1S, DigestVerifier, build_challenge, compute_all_ha1s, compute_ha1
from proxy.sip.digest_algorithms import (
    ALGORITHM_NAME_BY_ID,
    ALGORITHMS_STRONGEST_FIRST,
    HASH_BY_ALGORITHM,
    MD5,
    RESPONSE_HEX_LENGTHS,
    SHA_256,
)

MUFASA = b'Digest username="Mufasa", realm="http-auth@example.org", uri="/dir/index.html", ' + (
    b'nonce="7ypf/xlj9XXwfDPEoM4URrv/xwf94BcCAzFZH4GiTo0v", nc=00000001, qop=auth, '
    b'cnonce="f2/wE4q74E6zIJEtWaHKaf5wv/H5QzzpXusqGemxURZJ", '
)
OLD = b'Digest username="Mufasa", realm="testrealm@host.com", uri="/dir/index.html", ' + (
    b'nonce="dcd98b7102dd2f0e8b11d0f600bfb0c093", '
)
VECTORS = {
    "RFC 7616 §3.9.1, MD5": (MUFASA + b'algorithm=MD5, response="8ca523f5e9506fed4657c9700eebdbec"', b"Circle of Life"),
    "RFC 7616 §3.9.1, SHA-256": (
        MUFASA + b"algorithm=SHA-256, response=753927fa0e85d155564e2e272a28d1802ca10daf4496794697cf8db5856cb6c1",
        b"Circle of Life",
    ),
    "RFC 2617 §3.5": (
        OLD + b'qop=auth, nc=00000001, cnonce="0a4f113b", response="6629fae49393a05397450978507c4ef1"',
        b"Circle Of Life",
    ),
    "RFC 2069 §2.4, erratum 749": (OLD + b'response="1949323746fe6a43ef61f9606e7febea"', b"CircleOfLife"),
}


def read(value: bytes) -> Credentials:
    credentials = parse_credentials(value)
    assert credentials is not None
    return credentials


def ha1(credentials: Credentials, password: bytes) -> bytes:
    return compute_ha1(HASH_BY_ALGORITHM[credentials.algorithm], credentials.username, credentials.realm, password)


def test_the_examples_of_the_rfcs():
    verifier = DigestVerifier()
    for value, password in [*VECTORS.values()] * 2:  # the second round uses the cache
        credentials = read(value)
        assert verifier.expected_response(credentials, b"GET", b"", ha1(credentials, password)) == credentials.response
        assert verifier.is_response_correct(credentials, b"GET", b"", ha1(credentials, password))
        assert not verifier.is_response_correct(credentials, b"GET", b"", ha1(credentials, password + b" "))
        assert not verifier.is_response_correct(credentials, b"PUT", b"", ha1(credentials, password))


@pytest.mark.parametrize("algorithm", sorted(ALGORITHM_NAME_BY_ID))
@pytest.mark.parametrize("qop", [b"auth", b"Auth", b"auth-int"])
def test_response_matches_a_reference_implementation(algorithm, qop):
    """The expected value is computed independently from RFC 7616 §3.4.1 to §3.4.3."""
    name = ("md5", "sha256", "sha512_256")[HASH_BY_ALGORITHM[algorithm]]

    def h(text: bytes) -> bytes:
        return hashlib.new(name, text).hexdigest().encode()

    size = RESPONSE_HEX_LENGTHS[algorithm]
    credentials = read(
        b'Digest username="u", realm="r", nonce="n", uri="sip:x", nc=0000000A, cnonce="c", '
        b"response=%b, algorithm=%b, qop=%b" % (b"0" * size, ALGORITHM_NAME_BY_ID[algorithm], qop)
    )
    a1 = h(b"u:r:p")
    if ALGORITHM_NAME_BY_ID[algorithm].endswith(b"-sess"):
        a1 = h(a1 + b":n:c")
    a2 = h(b"REGISTER:sip:x" + (b":" + h(b"body") if qop == b"auth-int" else b""))
    expected = h(b":".join((a1, b"n", b"0000000A", b"c", qop, a2)))
    verifier = DigestVerifier()
    actual = verifier.expected_response(credentials, b"REGISTER", b"body", ha1(credentials, b"p"))
    assert (actual, len(actual)) == (expected, size)
    assert verifier.hashes_computed_over_secrets == 1 + ALGORITHM_NAME_BY_ID[algorithm].endswith(b"-sess")


def test_empty_and_upper_case_responses():
    value, password = VECTORS["RFC 2617 §3.5"]
    empty = read(value.replace(b"6629fae49393a05397450978507c4ef1", b""))
    assert not DigestVerifier().is_response_correct(empty, b"GET", b"", ha1(empty, password))
    upper = read(value.replace(b"6629fae49393a05397450978507c4ef1", b"6629FAE49393A05397450978507C4EF1"))
    assert DigestVerifier().is_response_correct(upper, b"GET", b"", ha1(upper, password))


def test_dummy_ha1s_for_unknown_users_have_the_real_lengths():
    assert [len(digest) for digest in DUMMY_HA1S] == [len(digest) for digest in compute_all_ha1s(b"u", b"r", b"p")]


@pytest.mark.parametrize(("count", "size"), [(1_100, 400), (200, 2_000)])
def test_verifier_cache_is_limited(count, size):
    value = b'Digest username=u,realm=r,nonce=n,response="",uri=sip:%0*d'
    parsed = [read(value % (size, number)) for number in range(count)]
    verifier = DigestVerifier()
    tracemalloc.start()
    for credentials in parsed:
        verifier.is_response_correct(credentials, b"REGISTER", b"", DUMMY_HA1S[0])
    allocated, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert verifier.hashes_computed_over_secrets == count
    assert allocated < count * size / 2


def test_challenges_are_formatted():
    assert build_challenge(b"example.com", b"abc", SHA_256, b"auth", False) == (
        b'Digest realm="example.com", nonce="abc", qop="auth", algorithm=SHA-256'
    )
    stale = build_challenge(b"example.com", b"abc", MD5, b"", True)
    assert stale == b'Digest realm="example.com", nonce="abc", algorithm=MD5, stale=true'
    assert sorted(ALGORITHMS_STRONGEST_FIRST) == sorted(ALGORITHM_NAME_BY_ID)


# -- Parsing of untrusted credentials -------------------------------------------------------------


GOOD = (
    b'Digest username="bob", realm="biloxi.com", nonce="dcd98b7102dd2f0e8b11d0f600bfb0c093", '
    b'uri="sip:bob@biloxi.com", qop=auth, nc=00000001, cnonce="0a4f113b", '
    b'response="6629fae49393a05397450978507c4ef1", opaque="5ccc069c403ebaf9f0171e9517f40e41"'
)


def without(name: bytes) -> bytes:
    """GOOD without one parameter."""
    parts = [part for part in GOOD[7:].split(b", ") if not part.startswith(name + b"=")]
    return b"Digest " + b", ".join(parts)


def test_rfc_3261_example_credentials_are_parsed():
    credentials = read(GOOD)
    assert (credentials.username, credentials.realm, credentials.uri) == (b"bob", b"biloxi.com", b"sip:bob@biloxi.com")
    assert (credentials.algorithm, credentials.qop, credentials.nc) == (MD5, 1, 1)
    assert (credentials.nc_as_received, credentials.cnonce) == (b"00000001", b"0a4f113b")
    assert credentials.response == b"6629fae49393a05397450978507c4ef1"
    old = read(without(b"qop"))
    assert (old.qop, old.nc, old.qop_as_received, old.nc_as_received, old.cnonce) == (0, 0, b"", b"", b"")


@pytest.mark.parametrize(
    "written",
    [
        GOOD.replace(b"Digest ", b"DIGEST\t  "),
        GOOD.replace(b", ", b","),
        GOOD.replace(b", ", b" , ,\t"),
        GOOD.replace(b"=", b" = "),
        GOOD.replace(b"qop=auth", b'QOP="auth"').replace(b"nc=00000001", b'NC="00000001"'),
        GOOD.replace(b"6629fae4", b"6629FAE4"),
        GOOD + b', algorithm="md5"',
        GOOD + b', Algorithm=MD5, stale=FALSE, auth-param=1, x="a\\"b,c"',
        GOOD + b",",
    ],
)
def test_equivalent_spellings_of_credentials_are_parsed_alike(written):
    credentials = read(written)
    same = read(GOOD)
    for name in ("username", "realm", "nonce", "uri", "response", "algorithm", "nc", "cnonce"):
        assert getattr(credentials, name) == getattr(same, name)


@pytest.mark.parametrize(
    "value", [b"Basic YTpi", b"Digestive x=1", b"Bearer abc", b"", b"digestusername=1", b"Digesx a=1"]
)
def test_another_scheme_is_ignored(value):
    assert parse_credentials(value) is None


@pytest.mark.parametrize("number", sorted(ALGORITHM_NAME_BY_ID))
def test_every_algorithm_has_its_length(number):
    size = RESPONSE_HEX_LENGTHS[number]
    value = without(b"response") + b", algorithm=" + ALGORITHM_NAME_BY_ID[number].lower()
    assert read(value + b', response="' + b"a" * size + b'"').algorithm == number
    for wrong in (size - 1, size + 1, 16):
        with pytest.raises(BadMessage, match=r"wrong length|too long"):
            parse_credentials(value + b', response="' + b"a" * wrong + b'"')


@pytest.mark.parametrize(("text", "count"), [(b"1", 1), (b"1a", 26), (b"00000000", 0)])
def test_nonce_count_may_lack_its_zeros_and_start_at_zero(text, count):
    credentials = read(GOOD.replace(b"00000001", text))
    assert (credentials.nc, credentials.nc_as_received) == (count, text)


def test_unknown_algorithm_is_parsed_as_zero():
    assert read(GOOD + b", algorithm=SHA-1").algorithm == 0
    assert read(GOOD.replace(b"6629", b"zz29") + b", algorithm=AKAv1-MD5").algorithm == 0
    assert read(without(b"response") + b', response=""').response == b""


REJECTED = {
    "nothing": b"Digest",
    "nothing but space": b"Digest  ",
    "no username": without(b"username"),
    "no realm": without(b"realm"),
    "no nonce": without(b"nonce"),
    "no uri": without(b"uri"),
    "no response": without(b"response"),
    "qop without nc": without(b"nc"),
    "qop without cnonce": without(b"cnonce"),
    "empty username": without(b"username") + b', username=""',
    "username twice": GOOD + b', username="alice"',
    "username twice, first empty": b'Digest username="", ' + GOOD[7:],
    "username twice, other case": GOOD + b', USERNAME="bob"',
    "algorithm twice": GOOD + b", algorithm=MD5, algorithm=MD5",
    "username*": GOOD + b", username*=UTF-8''alice",
    "a quoted pair in the name": GOOD.replace(b'"bob"', b'"b\\ob"'),
    "a quoted pair in the realm": GOOD.replace(b'"biloxi', b'"\\biloxi'),
    "a control byte": GOOD.replace(b'"bob"', b'"\x1fbob"'),
    "NUL": GOOD.replace(b'"bob"', b'"bob\x00"'),
    "DEL": GOOD.replace(b'"bob"', b'"bob\x7f"'),
    "not UTF-8": GOOD.replace(b'"bob"', b'"b\xbf\x27b"'),
    "overlong UTF-8": GOOD.replace(b'"bob"', b'"b\xc0\xafb"'),
    "a quote that does not end": GOOD[:-1],
    "truncated after =": b'Digest username="a", realm=',
    "truncated in a quoted pair": b'Digest username="a\\',
    "CVE-2023-28098": b'Digest username="a",',
    "no comma": GOOD.replace(b'"bob", ', b'"bob" '),
    "two in one line": GOOD + b', Digest username="alice"',
    "nc empty": GOOD.replace(b"00000001", b'""'),
    "nc long": GOOD.replace(b"00000001", b"000000001"),
    "nc no number": GOOD.replace(b"00000001", b"0000000g"),
    "nc signed": GOOD.replace(b"00000001", b"-0000001"),
    "qop unknown": GOOD.replace(b"qop=auth", b"qop=auth-conf"),
    "qop list": GOOD.replace(b"qop=auth", b'qop="auth,auth-int"'),
    "response no number": GOOD.replace(b"6629", b"zz29"),
    "qop empty": GOOD.replace(b"qop=auth", b'qop=""'),
    "opaque twice": GOOD + b", opaque=1",
    "username* empty": GOOD + b', username*=""',
    "long response": GOOD.replace(b"6629", b"6" * 37) + b", algorithm=other",
    "many parameters": GOOD + b", x=1" * (bounds.MAX_HEADER_OR_URI_PARAMS - 8),
}


@pytest.mark.parametrize("case", REJECTED)
def test_ambiguous_or_malformed_credentials_are_rejected(case):
    with pytest.raises(BadMessage) as caught:
        parse_credentials(REJECTED[case])
    assert caught.value.status == 400


def test_truncated_credentials_are_rejected_or_parsed_correctly():
    for length in range(len(GOOD)):
        try:
            credentials = parse_credentials(GOOD[:length])
        except BadMessage:
            continue
        assert credentials is None or credentials.response == read(GOOD).response


def test_size_limits_are_exact():
    sizes = {"username": bounds.MAX_AOR_BYTES, "realm": bounds.MAX_AOR_BYTES, "uri": bounds.MAX_SIP_URI_BYTES}
    for name, size in (sizes | {"nonce": bounds.MAX_NONCE_BYTES, "cnonce": bounds.MAX_NONCE_BYTES}).items():
        value = without(name.encode()) + f", {name}=".encode() + b"x" * size
        assert getattr(read(value), name) == b"x" * size
        with pytest.raises(BadMessage, match=f"a {name} that is too long"):
            parse_credentials(value + b"x")
    assert read(GOOD + b", x=1" * (bounds.MAX_HEADER_OR_URI_PARAMS - 9)).nc == 1
    assert read(GOOD.replace(b'"bob"', '"Jäsøn"'.encode())).username == "Jäsøn".encode()
    assert read(GOOD.replace(b"00000001", b"ffffFFFF")).nc == 0xFFFFFFFF
