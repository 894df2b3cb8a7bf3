"""Push notification bindings: how they are matched, and token privacy (RFC 8599)."""

import string
import struct

import pytest

from proxy.registrar.layout import PUSH_TOKEN_FIELD
from proxy.registrar.lookup import lookup
from proxy.registrar.push import PushRecipient, PushRules
from proxy.sip.address import Address
from tests.unit.registrar.conftest import AOR, NOW, register

WEEK = 604_800
PARAMS = b";pn-provider=apns;pn-param=TEAM.com.example.phone.voip;pn-prid=00fc13ad"
TOKEN = b"apns TEAM.com.example.phone.voip 00fc13ad"
EXPIRES = b"Expires: 604800"


def contact(hostport=b"10.0.0.7:5060", params=PARAMS, more=b""):
    return b"Contact: <sip:103@%b;transport=tcp%b>%b" % (hostport, params, more)


@pytest.fixture
def phones(registrar):
    registrar.use(push=PushRules((b"apns", b"fcm"), WEEK), nat_expires=60)
    registrar.source = Address.parse(b"198.51.100.7", 40_000)
    return registrar


def test_token_is_stored_but_not_exposed(phones):
    result = phones.register(contact(), EXPIRES)
    assert result.status == 200
    assert b"00fc13ad" not in result.headers
    (binding,) = phones.bindings()
    assert binding.contact == b"sip:103@10.0.0.7:5060;transport=tcp;wakes"
    assert binding.optional_fields[PUSH_TOKEN_FIELD] == TOKEN
    assert binding.expires_at == NOW + WEEK  # nat_expires does not apply
    assert b"00fc13ad" not in repr(binding).encode()
    (target,) = lookup(phones.table, AOR, "INVITE", NOW)
    last = struct.pack("<II", 1, NOW) + b"198.51.100.7:40000" + b"c1@phone"
    assert target.push_notification_data == PushRecipient(AOR, TOKEN, last)
    assert target.push_notification_data.token_hash == b"02e051b38397938a", "all nodes must compute the same hash"


def test_push_binding_expiry_is_capped(phones):
    longer = contact(more=b";expires=%d" % (2 * WEEK))
    phones.register(longer, contact(b"10.0.0.8", b""), b"Expires: 300")
    assert [binding.expires_at - NOW for binding in phones.bindings()] == [WEEK, 60]


def test_same_token_from_a_new_address_replaces_the_binding(phones):
    phones.register(contact(), EXPIRES)
    phones.source = Address.parse(b"203.0.113.9", 50_000)
    phones.register(contact(b"10.1.1.1:5080"), EXPIRES, call_id=b"another")
    (binding,) = phones.bindings()
    assert binding.contact == b"sip:103@10.1.1.1:5080;transport=tcp;wakes"
    assert binding.received == b"203.0.113.9:50000"


def test_new_token_adds_a_binding_unless_the_contact_is_the_same(phones):
    phones.register(contact(), EXPIRES)
    phones.register(contact(b"10.1.1.1:5080", PARAMS + b"ff"), EXPIRES, call_id=b"another")
    assert len(phones.bindings()) == 2
    phones.register(contact(params=PARAMS + b"ee"), EXPIRES, cseq=2)
    assert sorted(binding.optional_fields[PUSH_TOKEN_FIELD] for binding in phones.bindings()) == [
        TOKEN + b"ee",
        TOKEN + b"ff",
    ]


def test_each_contact_of_a_request_has_its_own_token(phones):
    phones.register(contact(), contact(b"10.1.1.1:5080", PARAMS + b"ff"), EXPIRES)
    assert [binding.optional_fields[PUSH_TOKEN_FIELD] for binding in phones.bindings()] == [TOKEN, TOKEN + b"ff"]


def test_short_expires_raise_applies_to_push_bindings_too(phones):
    phones.use(push=PushRules((b"apns",), WEEK), short_expires="raise")
    assert phones.register(contact(), b"Expires: 259").status == 200


def test_a_phone_with_a_token_may_have_two_flows(phones):
    for number in (1, 2):
        flow = b';+sip.instance="<urn:uuid:1>";reg-id=%d' % number
        phones.register(contact(b"10.0.0.%d" % number, more=flow), EXPIRES, cseq=number)
    assert [binding.reg_id for binding in phones.bindings()] == [1, 2]


def test_removal_by_instance_matches_only_a_push_binding(phones):
    """Each line of a multi-line phone may have its own token."""
    instance, hostport = b';+sip.instance="<urn:uuid:A>"', b"10.0.0.7:5060"
    lines = {b"a": b"", b"b": PARAMS, b"c": PARAMS + b"ff"}
    for user, params in lines.items():
        phones.register(contact(hostport, params, instance).replace(b"103", user), EXPIRES, call_id=user)
    assert [uri[4:5] for uri in phones.contacts()] == [*lines]
    phones.source = Address.parse(b"203.0.113.9", 50_000)
    removal = contact(b"10.9.9.9:5060", b";pn-provider=apns", instance)
    phones.register(removal, b"Expires: 0", call_id=b"another")
    assert [uri[4:5] for uri in phones.contacts()] == [b"a", b"c"]


def test_push_binding_can_be_removed_without_its_token(phones):
    phones.register(contact(), EXPIRES)
    phones.register(contact(params=b";pn-provider=apns"), b"Expires: 0", cseq=2)
    assert phones.bindings() == []


@pytest.mark.parametrize(
    ("instance", "params", "is_known"),
    [
        (b';+sip.instance="<urn:uuid:a>"', b";pn-provider=apns", True),
        (b"", b";pn-provider=apns", False),
        (b"", PARAMS, True),
        (b"", b";pn-type=Apple;app-id=TEAM.com.example.phone.voip;pn-tok=00fc13ad", True),
    ],
)
def test_removal_from_a_new_address_is_matched_by_instance_or_token(phones, instance, params, is_known):
    phones.register(contact(more=instance), EXPIRES)
    phones.source = Address.parse(b"203.0.113.9", 50_000)
    elsewhere = contact(b"10.9.9.9:5060", params, instance.replace(b":a", b":A"))
    phones.register(elsewhere, b"Expires: 0", call_id=b"another")
    assert len(phones.bindings()) == (not is_known)


@pytest.mark.parametrize(
    ("params", "token"),
    [
        (PARAMS.replace(b"pn-param", b"PN-Param").replace(b"pn-prid", b"Pn-PRID"), TOKEN),
        (PARAMS + b"==;PN-Silent=1", TOKEN + b"=="),
        (PARAMS.replace(b".voip", b"%2Evoip"), TOKEN.replace(b".voip", b"%2Evoip")),
        (b";pn-param=TEAM.com.example;pn-prid=00fc13ad", None),  # no provider
        (b";app-id=1;pn-type=apple;pn-tok=AB12;pn-msg-str=a;pn-call-str=b", b"apns 1 AB12"),
        (b";app-id=1;pn-type=android;pn-tok=AB12;pn-timeout=0;pn-silent=1;pn-purr=x", b"fcm 1 AB12"),
        (b";app-id=1;pn-type=firebase;pn-tok=AB12", b"fcm 1 AB12"),
        (b";app-id=1;pn-type=google;pn-tok=AB12", b"fcm 1 AB12"),
        (b";pn-provider=fcm;pn-param=1;pn-prid=" + b"a" * 1_018, b"fcm 1 " + b"a" * 1_018),
    ],
)
def test_token_is_built_from_the_pn_parameters(phones, params, token):
    assert phones.register(contact(params=params), EXPIRES).status == 200
    (binding,) = phones.bindings()
    assert binding.contact == b"sip:103@10.0.0.7:5060;transport=tcp" + b";wakes" * (token is not None)
    assert binding.optional_fields.get(PUSH_TOKEN_FIELD) == token


def test_capability_query_returns_the_supported_push_services(phones):
    for query, capabilities in (
        (b";pn-provider", b'*;+sip.pns="apns"|*;+sip.pns="fcm"'),
        (b";pn-provider=fcm", b'*;+sip.pns="fcm"'),
    ):
        headers = phones.register(contact(params=query), call_id=query[1:].replace(b"=", b"-")).headers
        lines = [line for line in headers.split(b"\r\n") if line.startswith(b"Feature-Caps: ")]
        assert b"|".join(line.removeprefix(b"Feature-Caps: ") for line in lines) == capabilities
    (binding,) = phones.bindings()
    assert (binding.optional_fields.get(PUSH_TOKEN_FIELD), binding.expires_at) == (None, NOW + 60), (
        "registered as an ordinary binding"
    )


def test_capability_query_response_also_has_contact_and_path(phones):
    query = contact(params=b";pn-provider=fcm").replace(b"103", b"103;pn-tok=a")
    path = b"Path: <sip:edge;lr>\r\nSupported: path"
    headers = phones.register(query, path).headers
    assert headers == (
        b"Contact: <sip:103;pn-tok=a@10.0.0.7:5060;transport=tcp>;expires=3600\r\n"
        b'%b\r\nFeature-Caps: *;+sip.pns="fcm"\r\n' % path
    )


def test_pnsreg_contact_is_told_when_to_refresh(phones):
    removal = contact(b"10.0.0.6:5060", more=b";expires=0")
    headers = phones.register(contact(more=b";+sip.pnsreg"), removal, EXPIRES).headers
    assert b'Feature-Caps: *;+sip.pns="apns";+sip.pnsreg="130"\r\n' in headers
    assert b"pnsreg" not in phones.register(contact(), EXPIRES, cseq=2).headers


def test_invalid_push_registrations_are_rejected(phones):
    result = phones.register(contact(params=b";pn-provider=acme;pn-prid=1"))
    assert (result.status, result.reason) == (555, b"Push Notification Service Not Supported")
    result = phones.register(contact(), b"Expires: 259")
    assert (result.status, result.headers) == (423, b"Min-Expires: 260\r\n")
    for prid in (b"a" * 1_013, b"a%0d%0ax"):
        params = b";pn-provider=apns;pn-param=TEAM.a;pn-prid=" + prid
        assert phones.register(contact(params=params)).status == 400
    assert phones.register(contact(params=PARAMS + b";pn-param=TEAM.a%0a")).status == 400
    assert phones.bindings() == []


def test_characters_allowed_in_a_token(phones):
    """Tokens are inserted into URLs and headers."""
    accepted = b""
    for byte in range(256):
        params = b";pn-provider=apns;pn-param=TEAM.a;pn-prid=%%%02x" % byte
        if phones.register(contact(params=params), EXPIRES, call_id=b"%d" % byte).status == 200:
            accepted += bytes([byte])
    letters = string.ascii_uppercase + "_" + string.ascii_lowercase
    assert accepted.decode() == f"!$&*+,-./{string.digits}:;=?@{letters}~"


def test_refresh_without_a_token_keeps_the_contact_and_drops_the_token(phones):
    phones.register(contact(), EXPIRES)
    assert b"Feature-Caps" not in phones.register(contact(params=b""), EXPIRES, cseq=2).headers
    (binding,) = phones.bindings()
    assert PUSH_TOKEN_FIELD not in binding.optional_fields
    assert binding.contact == b"sip:103@10.0.0.7:5060;transport=tcp"


def test_existing_binding_gets_its_token_once_push_is_enabled(registrar):
    for cseq, push in enumerate((None, PushRules((b"apns",), WEEK)), 1):
        registrar.use(push=push)
        registrar.register(contact(b"198.51.100.7"), EXPIRES, cseq=cseq)
    assert [binding.optional_fields.get(PUSH_TOKEN_FIELD) for binding in registrar.bindings()] == [TOKEN]


def test_contacts_are_unchanged_when_push_is_disabled(registrar):
    # imitates the marker that sipherd adds
    registrar.register(contact(params=PARAMS + b";wakes"), EXPIRES)
    assert registrar.contacts() == [b"sip:103@10.0.0.7:5060;transport=tcp%b;wakes" % PARAMS]
    (target,) = lookup(registrar.table, AOR, "INVITE", NOW)
    assert target.push_notification_data is None


def test_wakes_parameter_does_not_copy_another_users_token(phones):
    phones.register(contact(), EXPIRES)
    eve = {"to": b"<sip:eve@example.com>", "call_id": b"eve"}
    assert phones.register(contact(params=b";wakes"), **eve).status == 200
    assert PUSH_TOKEN_FIELD not in phones.bindings(b"eve@example.com")[0].optional_fields


def test_retransmitted_register_changes_nothing(phones):
    phones.register(contact(), EXPIRES)
    before = phones.bindings()
    assert phones.send(register(contact(), EXPIRES)).status == 200
    assert phones.bindings() == before


@pytest.mark.parametrize("expected", [b"", b";q=0.5", b";q=0"])
def test_unresponsive_push_contact_keeps_its_q_and_is_marked_lost(phones, expected):
    phones.register(contact(more=expected), EXPIRES)
    (awake,) = lookup(phones.table, AOR, "INVITE", NOW)
    uri = b"sip:103@10.0.0.7:5060;transport=tcp;wakes"
    assert phones.editor.set_contact_unresponsive(AOR, uri, True, NOW * 1_000 + 5)
    (target,) = lookup(phones.table, AOR, "INVITE", NOW)
    assert (target.q, target.push_notification_data) == (
        awake.q,
        awake.push_notification_data._replace(is_unreachable=True),
    )


APP, REMOTE, VOIP = b"TEAM123456.org.example", ("org.example", "AA"), ("org.example.voip", "BB")


@pytest.mark.parametrize(
    ("param", "prid", "call", "message"),
    [
        (APP + b".remote&voip", b"AA:remote&BB:voip", VOIP, REMOTE),
        (APP + b".voip&remote", b"BB:voip&AA:remote", VOIP, REMOTE),
        (APP + b".voip%26remote", b"BB%3Avoip%26AA%3Aremote", VOIP, REMOTE),
        (APP + b".voip", b"BB:voip", VOIP, VOIP),
        (APP + b".voip", b"BB", VOIP, VOIP),
        (APP + b".remote", b"AA:remote", REMOTE, REMOTE),
        (APP + b".remote", b"AA", REMOTE, REMOTE),
        (APP, b"AA", REMOTE, REMOTE),
        (APP, b"AA:remote", REMOTE, REMOTE),
    ],
)
def test_linphone_token_formats(param, prid, call, message):
    sleeper = PushRecipient(AOR, b" ".join((b"apns", param, prid)), b"")
    for event, (app, token) in (("call", call), ("cancel", call), ("message", message)):
        expected = {"provider": "apns", "param": f"TEAM123456.{app}", "prid": token}
        assert sleeper.push_parameters(event) == expected


@pytest.mark.parametrize(
    ("token", "expected"),
    [
        (b"apns org.example.voip.prod BB", ("apns", "org.example.voip", "BB")),
        (b"apns org.example.voip.dev BB", ("apns.dev", "org.example.voip", "BB")),
        (b"apns org.example.voip BB", ("apns", "org.example.voip", "BB")),
        (b"apns.dev TEAM123456.a.voip BB:voip", ("apns.dev", "TEAM123456.a.voip", "BB")),
        (b"apns TEAM123456.a.voip AA:remote&BB", ("apns", "TEAM123456.a.voip", "BB")),
        (b"apns org.example.prod AA", ("apns", "org.example", "AA")),
        (b"apns.dev org.example.prod AA", ("apns", "org.example", "AA")),
        (b"apns TEAM123456.a.remote&voip BB", ("apns", "TEAM123456.a.voip", "BB")),
        (b"apns TEAM123456.a.voip AA:remote", ("apns", "TEAM123456.a", "AA")),
        (b"apns TEAM123456.org.example.dev AA", ("apns", "TEAM123456.org.example.dev", "AA")),
        (b"fcm 123456789 c:A_-9", ("fcm", "123456789", "c:A_-9")),
        (b"webpush  https%3A%2F%2Fh%2Fa", ("webpush", "", "https://h/a")),
    ],
)
def test_legacy_and_other_token_formats(token, expected):
    assert tuple(PushRecipient(AOR, token, b"").push_parameters("call").values()) == expected


@pytest.mark.parametrize(("requested", "left"), [(WEEK, 7200), (300, 300)])
def test_invalidated_token_shortens_the_binding_to_the_normal_expiry(phones, requested, left):
    phones.register(contact(), b"Expires: %d" % requested)
    (before,) = phones.bindings()
    untouched = phones.table.read_with_cas_token(AOR)
    phones.editor.remove_push_token(AOR, TOKEN + b"ff", NOW * 1_000)
    assert phones.table.read_with_cas_token(AOR) == untouched, "the token belongs to another phone"
    phones.editor.remove_push_token(AOR, TOKEN, NOW * 1_000)
    (after,) = phones.bindings()
    assert after.replication_version > before.replication_version
    before.expires_at, before.replication_version = NOW + left, after.replication_version
    del before.optional_fields[PUSH_TOKEN_FIELD]
    assert after == before


def test_push_binding_has_a_minimum_expiry(phones):
    assert phones.register(contact(), b"Expires: 260").status == 200
    phones.use(push=phones.rules.push, short_expires="raise")
    phones.register(contact(), b"Expires: 61", cseq=2)
    assert phones.bindings()[0].expires_at == NOW + 260
