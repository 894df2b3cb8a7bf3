"""Local domains, and the mapping of URIs to addresses of record."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from proxy.limits.bounds import MAX_FALLBACK_LOOKUP_DOMAINS
from proxy.registrar.binding import Binding
from proxy.registrar.domains import Domains
from proxy.registrar.key_migration import convert_aor_key, migrate_aor_keys
from proxy.registrar.methods import ALL_METHODS_MASK, OTHER_METHOD_BIT, methods_mask
from proxy.registrar.rules import RegistrarRules
from proxy.sip.message import parse
from proxy.sip.uri import aor_key, parse_uri
from proxy.versions.hlc import HybridClock
from tests.support.calls.world import World
from tests.unit.registrar.conftest import NOW, contact, register


@pytest.fixture
def domains():
    local_domains = Domains(
        [b"192.0.2.1", b"Example.com", b"2001:db8::1", b"example.org.", b"pbx1", b"berlin.lan2"],
        machine_host_names=[b"sip1.example.net", b"example.org", b"sip.sub.net"],
    )
    listed = (b" Listed.NET. ", None, b"0"), (b"192.0.2.9", None, b""), (None, b"", b"1")
    local_domains.load_rows([*listed, (b"sub.net", b"x", b"2"), (b"null.net", None, None), (b"no.net", b"", b"")])
    assert b"" not in local_domains.served
    return local_domains


@pytest.mark.parametrize(
    ("host", "home"),
    [
        (b"example.com", b"example.com"),
        (b"EXAMPLE.com.:5090;transport=tls", b"example.com"),
        (b"example.org", b"example.org"),
        (b"listed.net", b"listed.net"),
        (b"sub.net", b"sub.net"),
        (b"a.b.sub.net.", b"a.b.sub.net"),
        (b"xsub.net", None),
        (b"a.listed.net", None),
        (b"a.null.net", None),
        (b"a.no.net", None),
        (b"a.example.com", None),
        (b"net", None),
        (b"pbx1", b"pbx1"),  # a name may end in a digit
        (b"berlin.lan2", b"berlin.lan2"),
        # IP addresses and host names of the server map to the first domain.
        (b"192.0.2.1:5080", b"example.com"),
        (b"192.0.2.9", b"example.com"),
        (b"192.0.2.2", None),
        (b"[2001:DB8:0::1]", b"example.com"),
        (b"[2001:db8::2]", None),
        (b"sip1.example.net", b"example.com"),
        (b"sip.sub.net.", b"example.com"),
    ],
)
def test_host_maps_to_its_home_domain(domains, host, home):
    uri = parse_uri(b"sip:%2Bbob@" + host)
    assert domains.local_domain_for_host(uri.host) == home
    assert domains.is_local_host(uri.host) == (home is not None)
    assert domains.aor_key_for_uri(uri) == b"+bob@" + (home or host)


def test_domain_rows_and_host_names_can_be_added_and_replaced(domains):
    domains.add_hosts([b"sip2.example.net"])
    for host in (b"sip1.example.net", b"sip2.example.net", b"a.sub.net"):
        assert domains.is_local_host(host)
    domains.load_rows([])
    for host, is_ours in ((b"sip2.example.net", True), (b"example.com", True), (b"a.sub.net", False)):
        assert domains.is_local_host(host) == is_ours
    assert (
        Domains([b"192.0.2.1", b"192.0.2.2"], machine_host_names=[b"sip1"]).local_domain_for_host(b"sip1")
        == b"192.0.2.1"
    )


@pytest.mark.parametrize(
    ("names", "use_domain", "uri", "keys"),
    [
        ([b"example.com", b"example.org"], True, b"sip:bob@example.com", []),
        ([b"example.com", b"example.org"], False, b"sip:bob@example.com", [b"bob@example.org"]),
        ([b"example.com", b"example.org"], False, b"sip:bob@elsewhere.net", []),
        ([b"example.com"], False, b"tel:+49", []),
        ([b"example.com", b"example.org"], False, b"sip:example.com", []),
        ([b"example.com", b"192.0.2.1"], True, b"sip:bob@example.com", []),
        ([b"pbx1", b"berlin.lan2"], True, b"sip:bob@pbx1", []),
        ([b"192.0.2.1", b"192.0.2.2"], True, b"sip:bob@192.0.2.1", [b"bob@192.0.2.2"]),
        ([b"example.com"], True, b"sip:bob@example.com:5090", []),
        ([b"example.com"], True, b"sips:bob@example.com:5061", []),
        ([b"example.com"], True, b"sip:%2B49@example.com", []),
        ([b"example.com", b"192.0.2.1"], True, b"sip:bob@192.0.2.1", [b"bob@192.0.2.1"]),
    ],
)
def test_alternative_aors_in_other_domains(names, use_domain, uri, keys):
    assert Domains(names, use_domain).alternative_aor_keys(parse_uri(uri)) == keys


def test_number_of_domains_searched_is_limited():
    domains = Domains([b"d%d.example" % number for number in range(1_000)], has_per_domain_users=False)
    assert len(domains.alternative_aor_keys(parse_uri(b"sip:bob@d999.example"))) == MAX_FALLBACK_LOOKUP_DOMAINS


def test_lookup_in_other_domains_also_filters_by_method(registrar):
    registrar.use(use_domain=False)
    registrar.rules.domains.load_rows([[name, None, b"0"] for name in (b"example.org", b"a", b"b")])
    registrar.register(C1, b"Allow: INVITE", to=b"<sip:alice@a>")  # neither first nor last
    uri = parse_uri(b"sip:alice@example.org")
    for method, count in (("INVITE", 1), ("MESSAGE", 0)):
        assert len(registrar.new_registrar().lookup_targets(uri, method, NOW)) == count
    for aor in (b"alice@example.org", b"alice@example.com"):
        registrar.table.commit(aor, 0, b"garbage", NOW, 1)
    assert len(registrar.new_registrar().lookup_targets(uri, "INVITE", NOW)) == 1
    assert registrar.error_counts.corrupt_records == 2


def test_node_serves_the_domains_in_the_domain_table(tmp_path):
    world = World(tmp_path)
    rows = [[b"example.net", None, b"1"]]
    uri = parse_uri(b"sip:bob@x.example.net")
    assert not world.worker.server_identity.is_ours(uri)
    world.worker.server_identity.domains.load_rows(rows)
    world.worker.registrar.rules.domains.load_rows(rows)
    assert world.worker.server_identity.is_ours(uri)
    assert world.worker.server_identity.serves_domain(b"x.example.net")
    assert world.worker.registrar.rules.domains.is_local_host(uri.host)


# -- The address of record of a REGISTER ----------------------------------------------------------


C1 = b"Contact: <sip:alice@198.51.100.7>"


@pytest.mark.parametrize(
    ("to", "status"),
    [
        (b"<sip:alice@elsewhere.org>", 404),
        (b"<sip:example.com>", 404),
        (b"<tel:+4312345>", 404),
        (b"<sip:alice@EXAMPLE.com:5060;user=phone>", 200),
        (b"<sip:alice@example.com:5090>", 200),
        (b"<sip:alice@192.0.2.1>", 200),
        (b"<sip:" + b"a" * 300 + b"@example.com>", 400),
    ],
)
def test_register_requires_a_local_to_uri(registrar, to, status):
    assert registrar.register(C1, to=to).status == status


@pytest.mark.parametrize(
    ("uri", "status"),
    [
        (b"sip:sip.example.com", 200),  # a common host name for the server of example.com
        (b"sip:SIP.Example.com", 200),
        (b"sip:192.0.2.1:5060;transport=udp", 200),
        (b"sip:elsewhere.org", 404),
        (b"sip:notexample.com", 404),
        (b"sip:example.com.elsewhere.org", 404),
        (b"tel:+4312345", 416),
    ],
)
def test_register_requires_a_local_request_uri(registrar, uri, status):
    registrar.register(C1)
    data = register(C1, cseq=2).data.replace(b"sip:example.com", uri, 1)
    assert registrar.send(parse(data)).status == status


@pytest.mark.parametrize(
    "to",
    [
        *(b"alice@example.com:5090", b"%61lice@192.0.2.1", b"alice@192.0.2.1", b"%2B49@example.com"),
        b"%2B49@192.0.2.1:5090",
        b"%61lice@example.com",  # same as the current AoR
    ],
)
def test_bindings_stored_by_release_0_1_are_migrated(registrar, to):
    """0.1.0 keyed bindings by the To URI's own port, host and escapes; they are still found."""
    old_to = to.replace(b"%61", b"a")
    for number in (1, 2):
        binding = Binding(b"sip:alice@198.51.100.%d" % number, b"c%d" % number, 5)
        binding.expires_at = NOW + 600
        registrar.editor.add_binding(old_to, binding, NOW, NOW * 1000)
    migrate_aor_keys(registrar.editor, NOW * 1000, lambda: None)
    uri = parse_uri(b"sip:" + to)
    assert len(registrar.new_registrar().lookup_targets(uri, "INVITE", NOW)) == 2
    phone = {"to": b"<sip:" + to + b">", "call_id": b"c1"}
    registrar.record_version_clock = HybridClock()  # as in another worker
    assert registrar.register(contact(1), **phone, cseq=4).status == 500
    moved = registrar.bindings(registrar.rules.domains.aor_key_for_uri(uri))
    assert [binding.replication_version >> 16 for binding in moved] == [NOW * 1000] * 2
    result = registrar.register(contact(1), **phone, cseq=6)
    assert sorted(registrar.contacts(result.aor)) == [b"sip:alice@198.51.100.1", b"sip:alice@198.51.100.2"]
    assert old_to == result.aor or registrar.contacts(old_to) == []
    assert len(registrar.new_registrar().lookup_targets(uri, "INVITE", NOW)) == 2


# -- Settings validation and granted expiry -------------------------------------------------------


@pytest.mark.parametrize(
    ("settings", "word"),
    [
        ({"min_expires": -1}, "min_expires"),
        ({"min_expires": 8000}, "min_expires"),
        ({"max_expires": 2**32}, "max_expires"),
        ({"default_expires": 59}, "default_expires"),
        ({"default_expires": 7201}, "default_expires"),
        ({"expires_jitter": 1.0}, "expires_jitter"),
        ({"expires_jitter": -0.1}, "expires_jitter"),
        ({"max_contacts": 33}, "max_contacts"),
        ({"max_contacts": -1}, "max_contacts"),
        ({"when_full": "explode"}, "when_full"),
        ({"short_expires": "maybe"}, "short_expires"),
        ({"path_mode": "p9"}, "path_mode"),
        ({"retry_after": -1}, "retry_after"),
        ({"nat_expires": -1}, "nat_expires"),
        ({"cseq_delay": -1}, "cseq_delay"),
        ({"node": 0}, "node"),
        ({"node": 65536}, "node"),
        ({"tag": b"t" * 65}, "tag"),
    ],
)
def test_invalid_setting_is_rejected_by_name(settings, word):
    with pytest.raises(ValueError, match=word):
        RegistrarRules([b"example.com"], **settings)


def test_zero_disables_the_configurable_limits():
    extremes = {"cseq_delay": 0, "retry_after": 0, "node": 65_535, "tag": b"t" * 64}
    rules = RegistrarRules([b"Example.COM"], max_expires=0, max_contacts=0, **extremes)
    assert rules.granted_expires(2**32 - 1) == 2**32 - 1
    assert rules.max_contacts == 32
    assert rules.domains.configured_domains == [b"example.com"]


@pytest.mark.parametrize(
    ("minimum", "requested", "is_too_brief"),
    [(60, 0, False), (60, 1, True), (60, 59, True), (60, 60, False), (7200, 3599, True), (7200, 3600, False)],
)
def test_interval_too_brief_follows_the_rfc(minimum, requested, is_too_brief):
    rules = RegistrarRules([], min_expires=minimum, default_expires=7200)
    assert rules.is_too_brief(requested) is is_too_brief
    raising = RegistrarRules([], min_expires=minimum, default_expires=7200, short_expires="raise")
    assert raising.is_too_brief(requested) is False


@given(st.integers(60, 10_000), st.floats(0, 0.99), st.floats(0, 1, exclude_max=True))
def test_jitter_only_shortens_and_never_below_the_minimum(requested, jitter, random_value):
    rules = RegistrarRules([], expires_jitter=jitter, random_float=lambda: random_value)
    granted = rules.granted_expires(requested)
    assert 60 <= granted <= min(requested, 7200)
    assert granted >= min(requested, 7200) * (1 - jitter) - 1 or granted == 60
    assert rules.granted_expires(granted) == granted, "a phone may ask for what it was last granted"
    assert rules.granted_expires(60) == 60


def test_allow_header_maps_to_the_opensips_method_mask():
    assert methods_mask(b"INVITE, ACK, CANCEL, OPTIONS, BYE, INFO") == 63
    assert methods_mask(b"INVITE,ACK,CANCEL,OPTIONS,BYE,INFO,REFER,NOTIFY,SUBSCRIBE,MESSAGE") == 5951
    names = b"INVITE CANCEL ACK BYE INFO OPTIONS UPDATE REGISTER MESSAGE SUBSCRIBE NOTIFY PRACK"
    bits = [methods_mask(name) for name in (*names.split(), b"REFER", b"PUBLISH", b"OTHER")]
    assert bits == [1 << bit for bit in range(15)], "the same bits as in OpenSIPS' rows"
    assert methods_mask(b"invite") == OTHER_METHOD_BIT  # methods are case-sensitive
    assert methods_mask(b"INVITE, INVITE, DO, QAUTH") == 1 | OTHER_METHOD_BIT
    assert methods_mask(b" , ,") == methods_mask(b"") == ALL_METHODS_MASK  # an empty list allows all
    assert methods_mask(b"'; DROP TABLE x; --") == OTHER_METHOD_BIT
    assert ALL_METHODS_MASK & OTHER_METHOD_BIT


@pytest.mark.parametrize(("use_domain", "aor"), [(False, b"alice@example.com"), (True, b"alice@elsewhere.org")])
def test_any_domain_registers_a_foreign_user_but_keeps_the_domain_foreign(registrar, use_domain, aor):
    registrar.use(any_domain=True, use_domain=use_domain)
    request = register(C1, to=b"<sip:alice@elsewhere.org>")
    data = request.data.replace(b"sip:example.com", b"sip:third.org", 1)
    assert registrar.send(parse(data)).aor == aor
    domains = registrar.rules.domains
    assert domains.aor_key_for_uri(parse_uri(b"sip:alice@elsewhere.org")) == aor
    assert not domains.is_local_host(b"elsewhere.org")


def test_table_is_migrated_only_once(registrar):
    migrate_aor_keys(registrar.editor, NOW * 1000, lambda: None)
    registrar.editor.add_binding(b"alice@example.com:5090", Binding(b"sip:alice@198.51.100.1"), NOW, NOW * 1000)
    migrate_aor_keys(registrar.editor, NOW * 1000, pytest.fail)
    assert registrar.contacts(b"alice@example.com:5090") == [b"sip:alice@198.51.100.1"]


@given(st.binary(min_size=1, max_size=8), st.sampled_from([b"example.com", b"192.0.2.1", b"[2001:db8::1]"]))
def test_migration_changes_no_current_key(user, host):
    key = aor_key(parse_uri(b"sip:%b@%b" % (b"".join(b"%%%02x" % byte for byte in user), host)))
    assert convert_aor_key(key) == key
    assert convert_aor_key(key + b":5090") == key
