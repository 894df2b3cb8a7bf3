import pytest

from proxy.errors import BadMessage
from proxy.limits.bounds import MAX_AOR_BYTES, MAX_SIP_URI_BYTES
from proxy.sip.grammar import as_bytes, ensure_str
from proxy.sip.uri import (
    aor_key,
    escape_user,
    parse_uri,
    unescape_user,
    uri_equal,
    uri_has_host,
    uri_with,
)


def test_uri_parts_are_parsed():
    uri = parse_uri(b"sips:alice:secret@EXAMPLE.com:5071;Transport=TCP;lr;maddr=239.1.1.1?a=b&c=d")
    assert (uri.scheme, uri.is_sip, uri.user, uri.password) == (b"sips", True, b"alice", b"secret")
    assert (uri.host, uri.port, uri.host_is_v6) == (b"example.com", 5071, False)
    assert uri.params == b"Transport=TCP;lr;maddr=239.1.1.1"
    assert uri.headers == b"a=b&c=d"
    assert (uri.transport, uri.maddr, uri.lr) == (b"tcp", b"239.1.1.1", True)
    assert uri.param(b"TRANSPORT") == b"TCP"
    assert uri.param(b"lr") == b""
    assert uri.param(b"ttl") is None
    assert uri.hostport == b"example.com:5071"


def test_minimal_uri():
    uri = parse_uri(b"sip:h")
    assert (uri.user, uri.host, uri.port, uri.params, uri.headers) == (b"", b"h", 0, b"", b"")
    assert (uri.transport, uri.maddr, uri.lr) == (b"", b"", False)
    assert parse_uri(b"sip:[2001:DB8::1]:5070").hostport == b"[2001:db8::1]:5070"
    uri = parse_uri(b"SIP:h;MADDR=Other;LR")
    assert (uri.scheme, uri.host, uri.maddr, uri.lr) == (b"sip", b"h", b"other", True)


def test_uri_length_is_limited():
    longest = b"sip:".ljust(MAX_SIP_URI_BYTES, b"h")
    assert parse_uri(longest).raw == longest
    with pytest.raises(BadMessage) as caught:
        parse_uri(longest + b"h")
    assert caught.value.status == 414


@pytest.mark.parametrize("raw", [b"tel:+12125550123", b"URN:service:sos", b"http://x/?y@z"])
def test_other_schemes(raw):
    uri = parse_uri(raw)
    assert not uri.is_sip
    assert uri.scheme == raw.split(b":")[0].lower()
    assert uri.host == b""
    assert uri.user == raw.partition(b":")[2]
    assert aor_key(uri).lower() == raw.lower()


@pytest.mark.parametrize(
    ("raw", "user", "port", "lr", "transport"),
    [
        (b"sip:@h", b"", 0, False, b""),
        (b"sip:a@h:0", b"a", 0, False, b""),
        (b"sip:a@h:;;lr;", b"a", 0, True, b""),
        (b"sip:a@h;transport=", b"a", 0, False, b""),
        (b"sip:a@h;transport=UDP;transport=udp", b"a", 0, False, b"udp"),
    ],
)
def test_unusual_but_unambiguous_uris_are_accepted(raw, user, port, lr, transport):
    uri = parse_uri(raw)
    assert (uri.user, uri.host, uri.port) == (user, b"h", port)
    assert (uri.lr, uri.transport) == (lr, transport)


# The examples of RFC 3261 §19.1.4, plus some more.
EQUAL = [
    (b"sip:%61lice@atlanta.com;transport=TCP", b"sip:alice@AtLanTa.CoM;Transport=tcp"),
    (b"sip:carol@chicago.com", b"sip:carol@chicago.com;newparam=5"),
    (b"sip:carol@chicago.com;newparam=5", b"sip:carol@chicago.com;security=on"),
    (
        b"sip:biloxi.com;transport=tcp;method=REGISTER?to=sip:bob%40biloxi.com",
        b"sip:biloxi.com;method=REGISTER;transport=tcp?to=sip:bob%40biloxi.com",
    ),
    (
        b"sip:alice@atlanta.com?subject=project%20x&priority=urgent",
        b"sip:alice@atlanta.com?priority=urgent&subject=project%20x",
    ),
    (b"sip:a@[2001:db8:0:0::1]", b"sip:a@[2001:DB8::1]"),
    (b"tel:+1", b"TEL:+1"),
    (b"sip:a%2b@h", b"sip:a+@h"),
    (b"sip:a%3Bb@h", b"sip:a;b@h"),
    (b"sip:a:%70w@h", b"sip:a:pw@h"),
]
DIFFERENT = [
    (b"SIP:ALICE@AtLanTa.CoM;Transport=udp", b"sip:alice@AtLanTa.CoM;Transport=UDP"),
    (b"sip:bob@biloxi.com", b"sip:bob@biloxi.com:5060"),
    (b"sip:bob@biloxi.com", b"sip:bob@biloxi.com;transport=udp"),
    (b"sip:bob@biloxi.com", b"sip:bob@biloxi.com:6000;transport=tcp"),
    (b"sip:carol@chicago.com", b"sip:carol@chicago.com?Subject=next%20meeting"),
    (b"sip:bob@phone21.boxesbybob.com", b"sip:bob@192.0.2.4"),
    (b"sip:carol@chicago.com;security=on", b"sip:carol@chicago.com;security=off"),
    (b"sip:a@h", b"sips:a@h"),
    *((b"sip:a@h;%b=x" % name, b"sip:a@h") for name in (b"user", b"ttl", b"method", b"maddr")),
    (b"sip:a:x@h", b"sip:a:y@h"),
    (b"tel:+1", b"tel:+2"),
    (b"sip:a%3Ab@h", b"sip:a:b@h"),
    (b"sip:h;a=%3B", b"sip:h;a=x"),
    (b"sip:h;a=%2B", b"sip:h;a=+"),
    (b"sip:h?a=1", b"sip:h?a=2"),
]


@pytest.mark.parametrize(("left", "right"), EQUAL)
def test_equivalent_uris_are_equal(left, right):
    assert uri_equal(parse_uri(left), parse_uri(right))
    assert uri_equal(parse_uri(right), parse_uri(left))


@pytest.mark.parametrize(("left", "right"), DIFFERENT)
def test_different_uris_are_not_equal(left, right):
    assert not uri_equal(parse_uri(left), parse_uri(right))
    assert not uri_equal(parse_uri(right), parse_uri(left))


@pytest.mark.parametrize(
    ("raw", "key"),
    [
        (b"sip:Alice@Example.COM", b"Alice@example.com"),
        (b"sip:%41lice:pw@example.com:5060;x=y?a=b", b"Alice@example.com"),
        (b"sips:alice@example.com:5061", b"alice@example.com"),
        (b"sip:alice@example.com:5070", b"alice@example.com"),
        (b"sip:%2B4930123@h", b"+4930123@h"),
        (b"sip:a%40b@h", b"a%40b@h"),
        (b"sip:a%3ab@h", b"a%3Ab@h"),
        (b"sip:null-%00-null@h", b"null-%00-null@h"),
        (b"sip:*21%23@h", b"*21#@h"),
        (b"sip:a%7f@h", b"a%7F@h"),
        (b"sip:a@[2001:DB8:0::1]", b"a@[2001:db8::1]"),
        (b"sip:example.com", b"example.com"),
        (b"sips:alice@example.com", b"alice@example.com"),
        (b"sip:[2001:DB8:0::1]", b"[2001:db8::1]"),
    ],
)
def test_aor_key(raw, key):
    assert aor_key(parse_uri(raw)) == key
    if raw.startswith(b"sip"):
        assert aor_key(parse_uri(raw), b"home") == b"".join(key.rpartition(b"@")[:2]) + b"home"


@pytest.mark.parametrize("user", [b"a", b"%61"])
def test_aor_length_is_limited(user):
    longest = user + b"a" * (MAX_AOR_BYTES - len(b"a@h"))
    assert len(aor_key(parse_uri(b"sip:" + longest + b"@h"))) == MAX_AOR_BYTES
    with pytest.raises(BadMessage, match="too long"):
        aor_key(parse_uri(b"sip:" + longest + b"a@h"))


def test_escape_round_trip():
    all_bytes = bytes(range(256))
    assert as_bytes(ensure_str(all_bytes)) == all_bytes
    assert escape_user(b"*21#") == b"*21%23"
    escaped = escape_user(all_bytes)
    assert parse_uri(b"sip:" + escaped + b"@h").user == escaped
    assert unescape_user(escape_user(b"a b")) == b"a%20b"
    assert unescape_user(b"plain") == b"plain"


@pytest.mark.parametrize(
    ("uri", "host", "fault"),
    [
        (b"tel:+4930123", None, "only sip and sips"),
        (b"sip:a@b", b"c;x", "is not a valid user or host"),
        (b"sip:a@b", b"", "is not a valid URI"),
    ],
)
def test_uri_with_rejects_invalid_parts(uri, host, fault):
    with pytest.raises(ValueError, match=fault):
        uri_with(parse_uri(uri), b"bob", host, None)
    with pytest.raises(ValueError, match="is not a valid user or host"):
        uri_with(parse_uri(b"sip:a@b"), b"bob:password", None, None)


def test_replacing_the_host_drops_the_old_port():
    uri = parse_uri(b"sip:bob@a:5070;x")
    assert uri_with(uri, None, b"B", None) == b"sip:bob@B;x"
    assert uri_with(uri, b"eve", None, None) == b"sip:eve@a:5070;x"
    assert uri_with(uri, b"", None, None) == b"sip:a:5070;x"
    for rest in (b"", b"?y=1", b";x?y=1", b"?y=1;2"):
        uri = parse_uri(b"sips:bob:pw@[::1]:5070" + rest)
        assert uri_with(uri, None, None, 7) == b"sips:bob:pw@[::1]:7" + rest
        assert uri_with(uri, None, None, 0) == b"sips:bob:pw@[::1]" + rest
    assert uri_with(parse_uri(b"sip:h;x"), b"bob", None, 7) == b"sip:bob@h:7;x"


def test_names_host_matches_a_host_or_subdomain_without_parsing():
    for value in (b"<sip:bob@203.0.113.7>", b"sip:203.0.113.7:5060", b"<sip:b@203.0.113.7;x>;q=1"):
        assert uri_has_host(value, b"203.0.113.7")
    for value in (b"<sip:b@203.0.113.77>", b"<sip:b@1203.0.113.7>", b"<sip:203.0.113.7@h>", b"*"):
        assert not uri_has_host(value, b"203.0.113.7")
    assert uri_has_host(b"<sip:bob@[2001:db8::1]:5060>", b"2001:db8::1")
    for uri in (b"sip:sip.example.com", b"sip:bob@a.b.example.com:5060", b"sip:example.com"):
        for value in (uri, uri + b";lr", b"<%b>" % uri):
            assert uri_has_host(value, b"example.com")
    for uri in (b"sip:notexample.com", b"sip:example.com.net", b"sip:com", b"sip:.example.com@a"):
        assert not uri_has_host(uri, b"example.com")
