"""REGISTER processing (RFC 3261 §10.3), step by step against a real table."""

import pytest

from proxy.constants import TCP
from proxy.limits import bounds
from proxy.registrar.binding import Binding
from proxy.registrar.history_events import RegistrationEventLogger, expiry_event
from proxy.registrar.layout import REGISTERED_SINCE_FIELD
from proxy.registrar.lookup import lookup
from proxy.shm.history import EventKind, HistoryEvent
from proxy.sip.address import Address, address_with_transport
from proxy.sip.message import parse
from proxy.versions.hlc import HybridClock
from sipherd.testing.fake_worker import RecordingLog
from tests.unit.registrar.conftest import AOR, LISTENER, NOW, Registrar, contact, register

C1 = b"Contact: <sip:alice@198.51.100.7>"
C2 = b"Contact: <sip:alice@198.51.100.8>"
URI1, URI2 = b"sip:alice@198.51.100.7", b"sip:alice@198.51.100.8"
INSTANCE = b'+sip.instance="<urn:uuid:00000000-0000-1000-8000-AABBCCDDEEFF>"'


def test_first_registration(registrar):
    result = registrar.register(
        C1 + b";q=0.7;" + INSTANCE, b"Expires: 1800", b"Allow: INVITE, ACK", b"Allow: BYE", b"User-Agent: " + b"U" * 200
    )
    assert (result.status, result.reason, result.aor) == (200, b"OK", AOR)
    assert result.is_record_changed
    assert result.headers == b"Contact: <" + URI1 + b">;q=0.7;expires=1800;" + INSTANCE + b"\r\n"
    binding = Binding(URI1, b"c1@phone", 1)
    binding.q, binding.allowed_methods_mask, binding.user_agent = 700, 1 | 4 | 8, b"U" * 128
    binding.expires_at, binding.modified_at, binding.replication_version = (NOW + 1800, NOW, NOW * 1000 << 16)
    binding.socket, binding.origin_node, binding.instance = LISTENER, 1, INSTANCE[15:-1]
    binding.optional_fields = {REGISTERED_SINCE_FIELD: b"%d" % NOW}
    assert registrar.bindings() == [binding]  # no `received`, because it is not behind NAT
    assert registrar.table.total_item_count == 1
    assert registrar.table.expires_at(AOR) == NOW + 1800


def test_a_refresh_rewrites_what_changed_only(registrar):
    lines = (C1, b"User-Agent: phone", b"Allow: INVITE")
    registrar.register(*lines)
    (before,) = registrar.bindings()
    result = registrar.register(*lines, cseq=2, now=NOW + 1000)
    (after,) = registrar.bindings()
    assert result.headers == b"Contact: <" + URI1 + b">;expires=3600\r\n"
    assert result.is_record_changed
    assert after.replication_version > before.replication_version
    assert (after.cseq, after.expires_at, after.modified_at) == (2, NOW + 4600, NOW + 1000)
    before.replication_version, before.cseq = after.replication_version, 2
    before.expires_at, before.modified_at = after.expires_at, after.modified_at
    assert before == after
    assert registrar.table.expires_at(AOR) == NOW + 4600
    registrar.clock = HybridClock()  # as in another worker whose clock is behind
    registrar.register(*lines, cseq=3)
    assert registrar.bindings()[0].replication_version > after.replication_version
    registrar.use(tag=b"vip")  # as after a reload
    registrar.register(*lines, cseq=4)
    assert registrar.bindings()[0].sharing_tag == b"vip"
    registrar.use()
    registrar.register(*lines, cseq=5)
    assert registrar.bindings()[0].sharing_tag == b""


@pytest.mark.parametrize(
    ("fields", "lines", "changed"),
    [
        ({"call_id": b"other"}, (C1, b"User-Agent: a"), "call_id"),
        ({}, (C1, b"User-Agent: b"), "user_agent"),
        ({"call_id": b"c1@phon"}, (C1, b"User-Agent: a"), "call_id"),
        ({}, (C1,), "user_agent"),
        ({}, (C1, b"User-Agent: a", b"Allow: BYE"), "allowed_methods_mask"),
        ({}, (C1 + b";" + INSTANCE, b"User-Agent: a"), "instance"),
        ({}, (C1, b"User-Agent: a", b"Path: <sip:edge.example.com;lr>"), "path"),
        ({}, (b"Contact: <sip:%61lice@198.51.100.7>", b"User-Agent: a"), "contact"),
    ],
)
def test_refresh_with_changed_strings_replaces_the_binding(registrar, fields, lines, changed):
    registrar.register(C1, b"User-Agent: a")
    (before,) = registrar.bindings()
    assert registrar.register(*lines, cseq=2, now=NOW + 9, **fields).status == 200
    (after,) = registrar.bindings()
    assert getattr(after, changed) != getattr(before, changed)
    assert after.modified_at == NOW + 9
    registrar.register(C1, b"User-Agent: a", cseq=3)
    before.cseq, before.replication_version = 3, registrar.bindings()[0].replication_version
    assert registrar.bindings() == [before], "fields missing from the refresh are cleared"


@pytest.mark.parametrize(
    ("source", "contact", "via", "received"),
    [
        ((b"198.51.100.7", 5060), b"sip:a@198.51.100.7", b"", b""),
        ((b"198.51.100.7", 5060), b"sip:a@phone.example.com", b"", b""),
        ((b"198.51.100.7", 5060), b"sip:a@192.168.1.5", b"", b"198.51.100.7:5060"),
        ((b"198.51.100.7", 40_000), b"sip:a@198.51.100.7", b"", b""),
        ((b"198.51.100.7", 40_000), b"sip:a@198.51.100.7", b";rport", b"198.51.100.7:40000"),
        ((b"203.0.113.9", 5060), b"sip:a@198.51.100.7", b"", b"203.0.113.9:5060"),
        ((b"198.51.100.7", 5060), b"sip:a@198.51.100.77", b"", b"198.51.100.7:5060"),
        ((b"198.51.100.7", 5060), b"sip:198.51.100.7@10.0.0.1", b"", b"198.51.100.7:5060"),
        ((b"198.51.100.7", 5060), b"sip:198.51.100.7@198.51.100.7", b"", b""),
        ((b"198.51.100.7", 5060), b"sip:a@198.51.100.7:0", b"", b"198.51.100.7:5060"),
        ((b"198.51.100.7", 5060), b"sip:a@198.51.100.7:5060;line=a:0", b"", b""),
        # via another proxy, whose address says nothing about the phone's
        ((b"198.51.100.7", 5060), b"sip:a@10.0.0.1", b"\r\nVia: SIP/2.0/UDP 10.0.0.1", b""),
    ],
)
def test_source_address_is_stored_for_phones_behind_nat(registrar, source, contact, via, received):
    registrar.source = Address.parse(*source)
    for cseq in (1, 2):
        request = register(b"Contact: <" + contact + b">", cseq=cseq)
        branch = b";branch=z9hG4bK%d" % cseq
        registrar.send(parse(request.data.replace(branch, branch + via)))
        (binding,) = registrar.bindings()
        assert (binding.received, binding.flags) == (received, int(received != b""))


def test_via_port_defaults_to_5060_for_nat_detection(registrar):
    for cseq, (via_port, port) in enumerate(((b"", 5060), (b":5080", 5080)), 1):
        registrar.source = Address.parse(b"198.51.100.7", port)
        via = b"198.51.100.7%b;rport;" % via_port
        data = register(C1, cseq=cseq).data.replace(b"198.51.100.7:5060;", via)
        registrar.send(parse(data))
        assert registrar.bindings()[0].received == b""


@pytest.mark.parametrize(
    ("sent_by", "port", "is_known"),
    [
        (b"[2001:db8:0:1::7]:5060", b"", True),
        (b"[2001:DB8:0:1::7]:5060", b"", True),
        (b"[2001:db8:0:1::8]:5060", b"", False),
        (b"198.51.100.7:5060", b"", False),
        (b"[2001:db8:0:1::7]:5060", b":5060", True),
        # an explicit port; the :0 inside the address is not one
        (b"[2001:db8:0:1::7]:5060", b":0", False),
    ],
)
def test_nat_detection_with_ipv6(registrar, sent_by, port, is_known):
    registrar.source = Address.parse(b"2001:db8:0:1::7", 5060)
    data = register(b"Contact: <sip:a@[2001:db8:0:1::7]%b>" % port).data
    registrar.send(parse(data.replace(b"198.51.100.7:5060", sent_by)))
    (binding,) = registrar.bindings()
    assert binding.received == (b"" if is_known else registrar.source.hostport_with_uri_params)


def test_register_without_contact_fetches_the_bindings(registrar):
    assert registrar.register().headers == b""
    registrar.register(C1, C2 + b";expires=600")
    result = registrar.register(cseq=9, now=NOW + 599)
    assert result.headers == (b"Contact: <" + URI1 + b">;expires=3001\r\nContact: <" + URI2 + b">;expires=1\r\n")
    assert (result.status, result.is_record_changed) == (200, False)


def test_several_contacts_one_line_or_many(registrar):
    registrar.register(
        b'm: "A, B" <sip:a@198.51.100.1;transport=udp>;expires=300, <sip:b@198.51.100.2>;q=0',
        b"Contact: sip:c@198.51.100.3;expires=400",
        b"Expires: 500",
    )
    stored = [(b.contact, b.expires_at - NOW, b.q) for b in registrar.bindings()]
    assert stored == [
        (b"sip:a@198.51.100.1;transport=udp", 300, -1),
        (b"sip:b@198.51.100.2", 500, 0),
        (b"sip:c@198.51.100.3", 400, -1),
    ]


@pytest.mark.parametrize(
    ("settings", "lines", "seconds"),
    [
        ({"default_expires": 1000}, (C1,), 1000),
        ({}, (C1, b"Expires: 900"), 900),
        ({}, (C1 + b";expires=700", b"Expires: 900"), 700),
        ({}, (C1, b"Expires: 7201"), 7200),
        ({}, (C1, b"Expires: 99999999999999999999"), 3600),
        ({"default_expires": 1000}, (C1, b"Expires: soon"), 3600),  # RFC 3261 §20.19
        ({"default_expires": 1000}, (C1 + b";expires=soon",), 3600),
        ({"max_expires": 5000}, (C1, b"Expires: 5001"), 5000),
        # the latest representable time
        ({"max_expires": 0}, (C1, b"Expires: 4294967295"), 2**32 - 1 - NOW),
        ({"expires_jitter": 0.1, "random_float": lambda: 0.5}, (C1,), 3421),
        ({"short_expires": "raise"}, (C1 + b";expires=59",), 60),
        # the largest possible jitter
        ({"expires_jitter": 0.1, "random_float": lambda: 0.999}, (C1,), 3241),
    ],
)
def test_granted_expiry(registrar, settings, lines, seconds):
    registrar.use(**settings)
    result = registrar.register(*lines)
    assert result.headers == b"Contact: <%b>;expires=%d\r\n" % (URI1, seconds)
    assert registrar.bindings()[0].expires_at == NOW + seconds


def test_nat_expires_limits_bindings_behind_nat(registrar):
    registrar.use(nat_expires=120)
    registrar.register(C1, C2 + b";expires=90")
    assert [binding.expires_at - NOW for binding in registrar.bindings()] == [120, 90]
    registrar.register(C1, cseq=2)
    assert registrar.bindings()[0].expires_at == NOW + 3600
    registrar.register(C2 + b";q=0.3", cseq=3)  # a plain refresh
    assert [(binding.expires_at - NOW, binding.q) for binding in registrar.bindings()] == [(3600, -1), (120, 300)]


def test_interval_too_brief_gets_423_with_min_expires(registrar):
    registrar.use(min_expires=90)
    result = registrar.register(C1, C2 + b";expires=89", b"Expires: 600")
    assert (result.status, result.headers) == (423, b"Min-Expires: 90\r\n")
    assert registrar.register(C1 + b";expires=90", b"Expires: 89").status == 200


def test_only_contacts_in_the_request_are_refreshed(registrar):
    registrar.register(contact(1) + b";q=0.5", contact(2), contact(3), b"User-Agent: a")
    registrar.register(contact(1), contact(2), cseq=2, now=NOW + 1)
    stored = [
        ((binding.replication_version >> 16) // 1000, binding.q, binding.user_agent) for binding in registrar.bindings()
    ]
    assert stored == [(NOW + 1, -1, b""), (NOW + 1, -1, b""), (NOW, -1, b"a")]
    # as after a reload; it affects only new contacts
    registrar.use(max_contacts=2, when_full="refuse")
    assert registrar.register(contact(1), cseq=3, call_id=b"rebooted").status == 200


def test_binding_is_removed(registrar):
    registrar.register(C1, C2)
    result = registrar.register(C1 + b";expires=0", cseq=2)
    assert (result.status, result.is_record_changed) == (200, True)
    assert registrar.contacts() == [URI2]
    result = registrar.register(C1 + b";expires=0", cseq=3)
    assert (result.status, result.is_record_changed) == (200, False)
    registrar.register(C1, call_id=b"another")
    result = registrar.register(b"Contact: *", b"Expires: 0", cseq=4)
    assert (result.status, result.headers, result.is_record_changed) == (200, b"", True)
    assert registrar.table.count == 0
    assert registrar.register(b"Contact: *", b"Expires: 0", cseq=5).is_record_changed is False


def test_one_request_may_bind_and_remove(registrar):
    registrar.register(C1)
    registrar.register(C1 + b";expires=0", C2, cseq=2)
    assert registrar.contacts() == [URI2]
    registrar.register(C1, C1 + b";expires=0", C2 + b";q=0.1", C2 + b";q=0.2", cseq=3)
    assert [(b.contact, b.q) for b in registrar.bindings()] == [(URI2, 200)]
    registrar.register(C2, C1, cseq=4)  # the first alone would be a plain refresh
    assert registrar.contacts() == [URI2, URI1]


@pytest.mark.parametrize(
    "lines",
    [
        (b"Contact: *",),
        (b"Contact: *", b"Expires: 1"),
        (b"Contact: *", b"Expires: nought"),
        (b"Contact: *", C2, b"Expires: 0"),
        (C2, b"Contact: *", b"Expires: 0"),
        (b"Contact: *", b"Contact: *", b"Expires: 0"),
        (b"Contact: *;expires=0", b"Expires: 0"),
    ],
)
def test_wildcard_contact_must_be_alone_with_expires_0(registrar, lines):
    registrar.use(min_expires=0, default_expires=0)  # even if the default expiry is 0
    registrar.register(C1 + b";expires=60")
    assert registrar.register(*lines, cseq=2).status == 400
    assert registrar.contacts() == [URI1]


@pytest.mark.parametrize("line", [C1, C1 + b";expires=0", C1 + b";q=0.3"])
def test_lower_cseq_rejects_the_whole_request(registrar, line):
    registrar.register(C1, cseq=5)
    before = registrar.table.read_with_cas_token(AOR)
    result = registrar.register(C2, line, cseq=4)
    assert (result.status, result.reason, result.is_record_changed) == (500, b"CSeq Out of Order", False)
    assert result.aor == AOR
    assert registrar.table.read_with_cas_token(AOR) == before


@pytest.mark.parametrize(("later", "status"), [(0, 200), (15, 200), (16, 500)])
def test_retransmission_gets_the_same_response_and_writes_nothing(registrar, later, status):
    registrar.use(cseq_delay=15)
    first = registrar.register(C1, C2 + b";q=0.5")
    before = registrar.table.read_with_cas_token(AOR)
    again = registrar.register(C1, C2 + b";q=0.5", now=NOW + later)
    assert (again.status, again.is_record_changed) == (status, False)
    if later == 0:
        assert again.headers == first.headers
    assert registrar.table.read_with_cas_token(AOR) == before


@pytest.mark.parametrize(
    "lines",
    [
        (C1 + b";expires=0",),  # would remove what the first one bound
        (C1, b"Contact: <sip:new@198.51.100.9>"),  # partly new
        (C1, C2),  # C2 now belongs to another phone
        (C1, C2 + b";expires=0"),
        (b"Contact: <sip:%61lice@198.51.100.7>",),  # equal, but not what was sent
    ],
)
def test_same_cseq_with_different_contacts_is_out_of_order(registrar, lines):
    registrar.register(C1)
    registrar.register(C2, call_id=b"other")
    before = registrar.table.read_with_cas_token(AOR)
    assert registrar.register(*lines).status == 500
    assert registrar.table.read_with_cas_token(AOR) == before


def test_retransmitted_remove_and_add_is_recognized(registrar):
    registrar.register(C1)
    for changed in (True, False):
        result = registrar.register(C1 + b";expires=0", C2, cseq=2)
        assert (result.status, result.is_record_changed) == (200, changed)


@pytest.mark.parametrize("replicated", [False, True])
def test_expired_binding_counts_as_absent(registrar, replicated):
    registrar.use(replicated=replicated)
    registrar.register(C1, cseq=5)
    registrar.register(C2, cseq=6, now=NOW + 3000)
    result = registrar.register(C1, cseq=1, now=NOW + 3600)
    assert result.status == 200
    assert registrar.contacts() == [URI2, URI1]


PATH = b"Path: <sip:edge1.example.com;lr>"
BOTH = b"<sip:edge1.example.com;lr>, <sip:edge2.example.com;lr>"
OK = b"Contact: <" + URI1 + b">;expires=3600\r\n"


@pytest.mark.parametrize(
    ("mode", "supported", "status", "headers", "stored"),
    [
        ("lazy", True, 200, OK + b"Path: " + BOTH + b"\r\nSupported: path\r\n", [BOTH]),
        ("lazy", False, 200, OK, [BOTH]),
        ("off", True, 200, OK, [BOTH]),
        ("strict", True, 200, OK + b"Path: " + BOTH + b"\r\nSupported: path\r\n", [BOTH]),
        ("strict", False, 420, b"Unsupported: path\r\nPath: " + BOTH + b"\r\n", []),
        ("none", True, 200, OK, [b""]),
    ],
)
def test_path_header_is_stored(registrar, mode, supported, status, headers, stored):
    registrar.use(path_mode=mode)
    lines = [C1, PATH, b"Path: <sip:edge2.example.com;lr>"]
    if supported:
        lines.append(b"Supported: gruu, PATH")
    result = registrar.register(*lines)
    assert (result.status, result.headers) == (status, headers)
    assert [target.path for target in lookup(registrar.table, AOR, "INVITE", NOW)] == stored
    assert registrar.register(C1, b"Supported: path", cseq=2).headers == OK


@pytest.mark.parametrize(
    ("mode", "required", "status", "unsupported"),
    [
        ("lazy", b"path", 200, b""),
        ("none", b"path", 420, b"Unsupported: path\r\n"),
        ("lazy", b"Path, outbound, gruu, x", 420, b"Unsupported: gruu, x\r\n"),
    ],
)
def test_require_header_is_checked(registrar, mode, required, status, unsupported):
    registrar.use(path_mode=mode)
    result = registrar.register(C1, b"Require: " + required)
    assert result.status == status
    assert unsupported in result.headers


@pytest.mark.parametrize(
    "line",
    [
        b"Contact: <mailto:alice@example.com>",
        b"Contact: <tel:+4312345>",
        b"Contact: <sip:>",
        b'Contact: <sip:a@198.51.100.7>;+sip.instance="a\\\\b"',
        b"Contact: <sip:a@198.51.100.7",
        b"Contact: ",
        b"Path: garbage\r\n" + C1,
        b"\r\n".join(contact(n) for n in range(1, 34)),
    ],
)
def test_invalid_contact_gets_400(registrar, line):
    assert registrar.register(C2, line).status == 400
    assert registrar.bindings() == []


@pytest.mark.parametrize(
    ("limit", "around", "line"),
    [
        (bounds.MAX_CONTACT_BYTES, 17, b"Contact: <sip:%b@198.51.100.7>"),
        (bounds.MAX_SIP_INSTANCE_BYTES, 0, C1 + b';+sip.instance="%b"'),
        (bounds.MAX_PATH_HEADER_BYTES, 6, C1 + b"\r\nPath: <sip:%b>"),
    ],
)
def test_stored_fields_are_accepted_up_to_their_size_limit(registrar, limit, around, line):
    for size, status in ((limit, 200), (limit + 1, 400)):
        assert registrar.register(line % (b"x" * (size - around))).status == status


def test_binding_with_path_is_reached_via_the_path(registrar):
    """The edge proxy's connection is not stored as a flow."""
    registrar.source = address_with_transport(registrar.source, TCP, 7)
    registrar.register(C1, PATH)
    (binding,) = registrar.bindings()
    assert (binding.received, binding.path) == (b"", b"<sip:edge1.example.com;lr>")


def test_escaped_nul_does_not_truncate_the_aor(registrar):
    result = registrar.register(C1, to=b"<sip:alice%00evil@example.com>")
    assert result.aor != AOR
    assert registrar.bindings() == []


# -- REGISTER with concurrent writers, and with a full or corrupt table ---------------------------


def test_a_corrupt_record_is_overwritten_and_counted(registrar):
    registrar.table.commit(AOR, 0, b"\x01 nothing like a record", NOW + 9, 1)
    assert lookup(registrar.table, AOR, "INVITE", NOW, registrar.error_counts) == []
    assert registrar.register().headers == b""
    registrar.register(C1)
    assert registrar.contacts() == [URI1]
    assert registrar.error_counts.corrupt_records == 3


def test_history_is_notified_before_the_commit(registrar):
    """Otherwise the event would be lost if the worker crashed in between."""
    events, log, instance = [], RecordingLog(), registrar.new_registrar()

    def witness(event, expected):
        events.append((event, registrar.contacts(expected.aor)))
        RegistrationEventLogger(log).log_change(event, expected)

    instance.on_binding_event = witness
    flow = b";reg-id=1;" + INSTANCE
    requests = [(C1,), (C1, b"User-Agent: new"), (C1 + b";expires=0", C2), (C2 + b";expires=0",)]
    moved = C1.replace(b">", b":5070>") + flow
    requests += [(C1 + flow,), (moved,), (moved,)]
    for cseq, lines in enumerate(requests, 1):
        if cseq == len(requests):  # from another NAT address
            registrar.source = Address.parse(b"203.0.113.9", 5060)
        request = register(*lines, b"User-Agent: desk", cseq=cseq)
        result = instance.save(request, registrar.source, LISTENER, (NOW + cseq) * 1000)
        assert result.status == 200
    event = [(1, []), (2, [URI1]), (3, [URI2]), (1, []), (2, [URI1]), (2, [URI1 + b":5070"])]
    assert events == event
    kinds = ((EventKind.REGISTERED, 1), (EventKind.MOVED, 3), (EventKind.UNREGISTERED, 4))
    assert log.history_events[:3] == [
        HistoryEvent(kind, (NOW + cseq) * 1000, AOR, source=b"198.51.100.7:5060", phrase=b"desk")
        for kind, cseq in kinds
    ]


@pytest.mark.parametrize("uri", [b"sip:alice@192.0.2.7:5062;ob", b"sip:192.0.2.7:5062", b"sips:192.0.2.7:5062;ob"])
def test_expiry_event_has_the_address_of_the_phone(uri):
    binding = Binding(uri)
    binding.expires_at, binding.user_agent = NOW, b"desk"
    for binding.received, source in ((b"", b"192.0.2.7:5062"), (b"203.0.113.9:1", b"203.0.113.9:1")):
        event = HistoryEvent(EventKind.EXPIRED, NOW * 1000, AOR, source=source, phrase=b"desk")
        assert expiry_event(AOR, binding) == event


def test_registration_after_expiry_counts_as_new(registrar):
    events = []
    instance = registrar.new_registrar()
    instance.on_binding_event = lambda event, _: events.append(event)
    for cseq, now in enumerate((NOW, NOW + 100, NOW + 3700), 1):
        instance.save(register(C1, cseq=cseq), registrar.source, LISTENER, now * 1000)
    assert events == [1, 1]
    assert registrar.bindings()[0].optional_fields[REGISTERED_SINCE_FIELD] == b"%d" % (NOW + 3700)


def test_versions_exceed_those_of_other_workers(registrar):
    other_binding = Binding(b"sip:theirs@198.51.100.20")
    registrar.clock.observe_peer_version(NOW * 1000 + 50_000 << 16, NOW * 1000)
    registrar.editor.add_binding(AOR, other_binding, NOW, NOW * 1000)
    fresh = Registrar(registrar.table)
    fresh.register(C1)
    fresh.register(C1, cseq=2)
    versions = [binding.replication_version for binding in fresh.bindings()]
    assert versions[1] > versions[0] > NOW * 1000 << 16


@pytest.mark.parametrize("times", [1, 7])
@pytest.mark.parametrize("line", [C1, C1 + b";q=0.1;" + INSTANCE])
def test_concurrent_commit_by_another_worker_is_preserved(registrar, times, line):
    registrar.register(C1)
    cseqs = iter(range(100))
    registrar.table.competing_write = lambda: registrar.register(C2, cseq=next(cseqs), call_id=b"other-worker")
    registrar.table.race_count = times
    result = registrar.register(line, cseq=2)
    assert (result.status, result.is_record_changed) == (200, True)
    assert registrar.error_counts.commit_conflicts == times
    assert sorted(registrar.contacts()) == [URI1, URI2]
    assert sorted(binding.cseq for binding in registrar.bindings()) == sorted([times - 1, 2])


def test_repeated_conflicts_give_503(registrar):
    cseqs = iter(range(100))
    registrar.table.competing_write = lambda: registrar.register(C2, cseq=next(cseqs), call_id=b"other-worker")
    registrar.table.race_count = 100
    result = registrar.register(C1)
    assert (result.status, result.headers) == (503, b"Retry-After: 30\r\n")
    assert registrar.contacts() == [URI2]
    assert registrar.error_counts.commit_conflicts == 8


def test_lock_timeout_gives_no_response(registrar):
    table = registrar.table
    for cseq in (1, 2):  # a new binding, and then a refresh
        before = registrar.bindings()
        table.lock_stripe(table.hash_key(AOR) & table.lock_stripe_mask)
        assert registrar.register(C1, cseq=cseq).status == 0
        assert (registrar.error_counts.lock_timeouts, registrar.bindings()) == (cseq, before)
        table.arena.unlock(table.stripe_lock_offset(table.hash_key(AOR)))
        assert registrar.register(C1, cseq=cseq).status == 200


def test_full_table_gives_503_and_keeps_its_records(registrar):
    instance, events = registrar.new_registrar(), []
    instance.on_binding_event = lambda _, expected: events.append(expected.aor)
    requests = [register(C1, to=b"<sip:user%d@example.com>" % number) for number in range(500)]
    statuses = [instance.save(request, registrar.source, LISTENER, NOW * 1000).status for request in requests]
    stored_count = statuses.index(503)
    assert stored_count >= 100
    assert set(statuses[stored_count:]) == {503}
    assert registrar.error_counts.table_full_errors == 500 - stored_count
    assert registrar.table.count == stored_count
    assert events == [b"user%d@example.com" % number for number in range(stored_count)]
    seen = []
    instance.on_binding_event = lambda _, expected: seen.append(registrar.contacts(expected.aor))
    another = register(C1, C2, cseq=2, to=b"<sip:user0@example.com>")
    assert instance.save(another, registrar.source, LISTENER, NOW * 1000).status == 200
    assert seen == [[URI1]], "an existing record can still be updated"
