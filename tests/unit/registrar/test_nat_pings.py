"""NAT keepalive pings are spread evenly; unresponsive contacts are tried last, then removed."""

from __future__ import annotations

from collections import Counter

import pytest

from proxy.constants import TCP
from proxy.registrar.binding import Binding
from proxy.registrar.layout import FLAG_BEHIND_NAT
from proxy.registrar.lookup import lookup
from proxy.registrar.nat_pings import NatPingScheduler, parse_ping_response
from proxy.registrar.ping_batch import NatPing
from proxy.registrar.ping_counts import PingResponses
from proxy.registrar.push import PushRules
from proxy.shm.shared_cluster_state import SharedClusterState
from proxy.sip.address import Address, address_with_transport, parse_address
from proxy.sip.message import parse
from tests.unit.registrar.conftest import AOR, LISTENER, NOW, Registrar

INTERVAL = 30
LISTENERS = {b"192.0.2.9:5060": 0, LISTENER: 1}
CONTACT = b"Contact: <sip:alice@192.168.1.5:5060;ob>"


class Round:
    """A simulated clock and the worker that sends NAT pings."""

    def __init__(self, registrar: Registrar, cluster: SharedClusterState | None = None) -> None:
        self.now_ms = NOW * 1_000
        self.pings = NatPingScheduler(registrar.table, registrar.editor, LISTENERS, cluster)

    def play(self, seconds: float, responding: bool | bytes = True, share: int = 0, shares: int = 1) -> list[NatPing]:
        """Advance the clock in 0.1 s steps and return the pings sent."""
        sent = []
        for _ in range(round(seconds * 10)):
            self.now_ms += 100
            now = self.pings.collect_due_pings(self.now_ms, INTERVAL, share, shares, b"c@us")
            sent += now
            for datagram, address, _ in now:
                if responding is not True and responding != address.host:
                    continue
                assert self.pings.on_response(parse(datagram).branch, self.now_ms)
        return sent


def recognise(response):
    return parse_ping_response(response, len(response))


def add(registrar: Registrar, aor: bytes, **more: object) -> None:
    registrar.register(CONTACT, to=b"<sip:" + aor + b">", call_id=aor.partition(b"@")[0])


def test_ping_is_an_options_request_to_the_received_address(registrar):
    registrar.register(CONTACT)
    before = registrar.table.read_with_cas_token(AOR)
    clock = Round(registrar)
    clock.pings.via_node_parameter = b";node=2"
    ((datagram, address, listener),) = clock.play(INTERVAL)
    message = parse(datagram)
    assert (message.method, message.request_uri) == ("OPTIONS", b"sip:alice@192.168.1.5:5060;ob")
    assert (address.hostport, listener) == (b"198.51.100.7:5060", 1)
    assert message.sent_by() == LISTENER
    assert message.call_id == b"c@us"
    assert (message.from_uri, message.to_uri) == (b"sip:" + LISTENER, message.request_uri)
    assert message.via.param(b"node") == b"2"
    more = [parse(ping[0]).cseq for ping in clock.play(10 * INTERVAL)]
    assert len({message.cseq, *more}) == 11  # no ping looks like a retransmission
    assert registrar.table.read_with_cas_token(AOR) == before, "a ping response causes no table write"


def test_only_the_unresponsive_phone_of_a_user_is_marked(registrar):
    """Both of its contacts are marked; it had registered under another URI before."""
    for number, host in enumerate((b"203.0.113.1", b"203.0.113.1", b"203.0.113.2"), 1):
        registrar.source = Address.parse(host, 40_000)
        line = b"Contact: <sip:alice@192.168.1.%d>" % number
        registrar.register(line, call_id=b"c%d" % number)
    Round(registrar).play(5 * INTERVAL, responding=b"203.0.113.2")
    assert [phone.q for phone in lookup(registrar.table, AOR, "", NOW)] == [1000, -1, -1]


def test_dead_nat_binding_does_not_remove_the_live_one_of_the_same_contact(registrar):
    """The phone restarted, and its NAT gave it another address."""
    registrar.use(match_call_id=True)
    for host, seconds in ((b"203.0.113.1", 7_000), (b"2001:db8::2", 7_200)):
        registrar.source = Address.parse(host, 40_000)
        registrar.register(CONTACT, b"Expires: %d" % seconds, call_id=b"c%d" % seconds)
    clock, live = Round(registrar), registrar.bindings()[1]
    sent = clock.play(6 * INTERVAL, responding=registrar.source.host)
    assert {address.hostport for _, address, _ in sent} == {b"203.0.113.1:40000", live.received}
    assert [binding.is_unresponsive for binding in registrar.bindings()] == [True, False]
    clock.now_ms = (NOW + 6_800) * 1_000
    clock.play(6 * INTERVAL, responding=registrar.source.host)
    assert registrar.bindings() == [live]


def test_unresponsive_push_contact_is_kept_until_it_expires(registrar):
    registrar.use(push=PushRules((b"fcm",), 604_800))
    registrar.register(CONTACT.replace(b";ob", b";pn-provider=fcm;pn-prid=1"), b"Expires: 604800")
    clock = Round(registrar)
    clock.now_ms += 600_000 * 1_000
    clock.play(5 * INTERVAL, responding=False)
    assert [binding.is_unresponsive for binding in registrar.bindings()] == [True]


@pytest.mark.parametrize("received", [b"nat.example:5060", b"203.0.113.1:" + b"9" * 11])
def test_invalid_received_address_does_not_block_other_pings(registrar, received):
    binding = Binding(b"sip:door@192.168.1.9")
    binding.received, binding.socket, binding.flags = received, LISTENER, FLAG_BEHIND_NAT
    registrar.editor.add_binding(AOR, binding, NOW, NOW * 1_000)
    registrar.register(CONTACT)
    assert len(Round(registrar).play(2 * INTERVAL)) == 2


def test_unresponsive_permanent_contact_is_tried_last_but_kept(registrar):
    binding = Binding(b"sip:door@192.168.1.9")
    binding.received, binding.socket, binding.flags = b"203.0.113.1:5060", LISTENER, FLAG_BEHIND_NAT
    registrar.editor.add_binding(AOR, binding, NOW, NOW * 1_000)
    Round(registrar).play(6 * INTERVAL, responding=False)
    assert [phone.q for phone in lookup(registrar.table, AOR, "", NOW)] == [-1]


def test_public_removed_expired_and_foreign_socket_contacts_get_no_ping(registrar):
    registrar.register(b"Contact: <sip:alice@198.51.100.7>")  # not behind NAT
    registrar.register(CONTACT, to=b"<sip:gone@example.com>", call_id=b"c2")
    registrar.register(CONTACT + b";expires=0", to=b"<sip:gone@example.com>", call_id=b"c2", cseq=2)
    over = {"to": b"<sip:over@example.com>", "call_id": b"c3", "now": NOW - 60}
    registrar.register(CONTACT + b";expires=60", **over)
    clock = Round(registrar)
    assert clock.play(2 * INTERVAL) == []
    clock.pings.listeners = {b"192.0.2.9:5060": 0}
    add(registrar, b"elsewhere@example.com")  # its NAT would drop packets from another socket
    assert clock.play(3 * INTERVAL) == []


def test_tcp_contact_is_not_pinged(registrar):
    registrar.source = address_with_transport(registrar.source, TCP, 7)
    registrar.register(CONTACT)
    assert registrar.bindings()[0].received == b"198.51.100.7:5060;transport=tcp;flow=7"
    assert Round(registrar).play(3 * INTERVAL) == []


def test_pings_are_spread_evenly_and_sent_once_per_interval(registrar):
    for number in range(90):
        add(registrar, b"u%d@example.com" % number)
    clocks = [Round(registrar) for _ in range(3)]
    sent = []
    for second in range(3 * INTERVAL):
        for share, clock in enumerate(clocks):
            sent += [(second, parse(ping[0]).branch) for ping in clock.play(1, share=share, shares=3)]
    rounds = [[branch for at, branch in sent if at // INTERVAL == number] for number in (1, 2)]
    assert [(len(pings), len(set(pings))) for pings in rounds] == [(90, 90), (90, 90)]
    each_second = Counter(at for at, _ in sent if at >= INTERVAL)
    assert max(each_second.values()) < 12  # 3 on average


def test_failover_or_stall_causes_no_ping_burst(registrar):
    for number in range(90):
        add(registrar, b"u%d@example.com" % number)
    clock = Round(registrar)
    clock.now_ms += 100 * 1_000 + 17
    assert len(clock.play(1)) < 12
    clock.now_ms += 3 * INTERVAL * 1_000 + 5_000  # the worker was stalled
    assert len(clock.play(1)) < 12


def test_changed_worker_share_causes_no_ping_burst(registrar):
    for number in range(90):
        add(registrar, b"u%d@example.com" % number)
    clock = Round(registrar)
    clock.now_ms += -clock.now_ms % (INTERVAL * 1_000)
    clock.play(INTERVAL * 4 / 3)
    assert len(clock.play(1, share=1, shares=2)) < 12


def test_contact_missing_three_pings_is_tried_last_until_it_responds(registrar):
    registrar.register(CONTACT)
    clock = Round(registrar)
    clock.play(INTERVAL)
    assert len(clock.play(3 * INTERVAL, responding=False)) == 3
    assert lookup(registrar.table, AOR, "INVITE", NOW)[0].q == 1000
    (ping,) = clock.play(INTERVAL, responding=False)
    assert lookup(registrar.table, AOR, "INVITE", NOW)[0].q == -1
    assert 0 <= clock.now_ms - (registrar.bindings()[0].replication_version >> 16) <= (INTERVAL + 1) * 1_000
    clock.pings.on_response(parse(ping[0]).branch, clock.now_ms + 2_000)
    assert registrar.bindings()[0].replication_version >> 16 == clock.now_ms + 2_000
    assert lookup(registrar.table, AOR, "INVITE", NOW)[0].q == 1000
    clock.play(4 * INTERVAL, responding=False)
    assert lookup(registrar.table, AOR, "INVITE", NOW)[0].q == -1
    before = registrar.table.read_with_cas_token(AOR)
    clock.play(2 * INTERVAL, responding=False)
    assert registrar.table.read_with_cas_token(AOR) == before, "the state is written only once"
    other = Round(registrar)  # a worker that replaced this one
    other.now_ms = clock.now_ms
    other.play(INTERVAL + 1)
    assert lookup(registrar.table, AOR, "INVITE", NOW)[0].q == 1000


def test_unresponsive_contact_is_removed_when_its_refresh_is_overdue(registrar):
    registrar.register(CONTACT, b"Expires: 7200")
    clock = Round(registrar)
    clock.play(7120, responding=False)
    other = Round(registrar)  # a new worker that sees only the stored flag
    other.now_ms = clock.now_ms
    assert len(other.play(2 * INTERVAL, responding=False)) == 2
    assert len(registrar.bindings()) == 1
    assert clock.play(2 * INTERVAL, responding=False) == []
    assert registrar.bindings() == []
    assert registrar.clock.last_version >> 16 > (NOW + 7120) * 1_000, "the removal gets a new version for replication"
    clock.play(2 * INTERVAL)
    assert clock.pings.unresponsive_contacts == clock.pings.unresponsive_in_previous_cycle == {}


@pytest.mark.parametrize("active", [True, False])
def test_in_a_cluster_the_active_node_pings(registrar, active, tmp_path):
    registrar.use(tag=b"vip", replicated=True)
    registrar.register(CONTACT)
    page = SharedClusterState.create(None, 1, ("vip",))
    page.set_sharing_tag_state(b"vip", 1, active)
    assert len(Round(registrar, page).play(2 * INTERVAL)) == 2 * active


@pytest.mark.parametrize("active", [True, False])
def test_binding_saved_without_a_tag_follows_the_configured_tag(registrar, active):
    registrar.use(node=7, replicated=True)
    registrar.register(CONTACT)
    registrar.use(node=8, tag=b"vip", replicated=True)
    page = SharedClusterState.create(None, 8, ("vip",))
    page.set_sharing_tag_state(b"vip", 1, active)
    assert len(Round(registrar, page).play(2 * INTERVAL)) == 2 * active


@pytest.mark.parametrize(("node", "pings"), [(7, 2), (8, 0)])
def test_without_a_tag_each_node_pings_its_own(registrar, node, pings):
    registrar.use(node=7, replicated=True)
    registrar.register(CONTACT)
    assert len(Round(registrar, SharedClusterState.create(None, node, ())).play(2 * INTERVAL)) == pings


def test_responses_with_other_branches_are_not_ping_responses(registrar):
    pings = NatPingScheduler(registrar.table, registrar.editor, LISTENERS)
    others = (b"z9hG4bKnat0000000x", b"z9hG4bKcat01234567", b"z9hG4bK" + b"0" * 32)
    for branch in (b"", b"z9hG4bKnat", b"z9hG4bKnat0123456789", *others):
        assert not pings.on_response(branch, 0)
    # from a ping round that is no longer tracked
    assert pings.on_response(b"z9hG4bKnat01234567", 0)
    assert pings.record_ping_responses(PingResponses([200 << 32 | 7]), 0) == [7], (
        "the ping may belong to another worker"
    )


def ping_response(status: bytes = b"299", number: bytes = b"0fffff2a", end: bytes = b";") -> bytes:
    via = b"Via: SIP/2.0/UDP 192.0.2.1:5060;branch=z9hG4bKnat%b%brport=5060\r\n" % (number, end)
    return b"SIP/2.0 %b Everything is fine\r\n%b\r\n" % (status, via)


def test_ping_response_is_recognized_by_its_branch():
    ping_id = 299 << 32 | 0x0FFFFF2A
    assert recognise(ping_response()) == ping_id
    assert recognise(ping_response(number=b"f" * 8)) == 299 << 32 | 0xFFFFFFFF
    assert recognise(ping_response(b"100")) == 100 << 32 | 0x0FFFFF2A
    assert recognise(ping_response().replace(b"Knat", b"Kcat")) == -1
    assert recognise(ping_response().replace(b"SIP/2.0 ", b"BYE sip:")) == -1
    assert {recognise(ping_response()[:end]) for end in range(len(ping_response()))} == {-1, ping_id}


@pytest.mark.parametrize(
    ("part", "form", "accepted"),
    [
        ("status", b"%b99", b"123456"),  # the status is counted without further parsing
        ("status", b"2%b9", b"0123456789"),
        ("status", b"29%b", b"0123456789"),
        # sipherd generates only lowercase hex digits;
        ("number", b"%bfffff2a", b"0123456789abcdef"),
        ("number", b"0fffff2%b", b"0123456789abcdef"),  # anything else goes to the full Via parser
        ("end", b"%b", b"\r;"),
    ],
)
def test_bytes_accepted_in_a_ping_response(part, form, accepted):
    each = [recognise(ping_response(**{part: form % bytes([byte])})) for byte in range(256)]
    assert bytes(byte for byte in range(256) if each[byte] >= 0) == accepted


def test_locked_record_does_not_block_other_pings(registrar):
    add(registrar, AOR)
    add(registrar, b"bob@example.com")
    clock = Round(registrar)
    clock.play(2 * INTERVAL, responding=False)
    table = registrar.table
    table.lock_stripe(table.hash_key(AOR) & table.lock_stripe_mask)
    before = len(clock.play(5 * INTERVAL, responding=False))
    table.arena.unlock(table.stripe_lock_offset(table.hash_key(AOR)))
    assert before == 10


def test_locked_record_does_not_block_ping_responses(registrar):
    registrar.register(CONTACT)
    clock, table = Round(registrar), registrar.table
    *_, (ping, _, _) = clock.play(6 * INTERVAL, responding=False)
    table.lock_stripe(table.hash_key(AOR) & table.lock_stripe_mask)
    assert clock.pings.on_response(parse(ping).branch, clock.now_ms)
    table.arena.unlock(table.stripe_lock_offset(table.hash_key(AOR)))
    clock.play(INTERVAL)
    assert not registrar.bindings()[0].is_unresponsive


def test_first_ping_comes_within_one_interval(registrar):
    for number in range(40):
        add(registrar, b"u%d@example.com" % number)
    assert len(Round(registrar).play(INTERVAL + 0.1)) >= 40


def test_phone_that_must_refresh_within_one_interval_is_not_pinged(registrar):
    registrar.use(min_expires=1)
    registrar.register(CONTACT, b"Expires: %d" % INTERVAL)
    assert Round(registrar).play(INTERVAL) == []


def test_ping_shows_only_the_advertised_address(registrar):
    registrar.register(CONTACT)
    clock = Round(registrar)
    clock.pings.advertised_addresses = (parse_address(b"192.0.2.9", 5060), parse_address(b"203.0.113.5", 5070))
    ((datagram, _, _),) = clock.play(INTERVAL)
    assert parse(datagram).sent_by() == b"203.0.113.5:5070"
    assert LISTENER not in datagram


@pytest.mark.parametrize(("advertised", "count"), [(b"203.0.113.5", 1), (b"172.17.0.3", 0)])
def test_pings_continue_from_a_new_local_address_behind_nat(registrar, advertised, count):
    registrar.register(CONTACT)
    clock = Round(registrar)
    clock.pings.listeners = {b"172.17.0.3:5060": 0}
    clock.pings.advertised_addresses = (parse_address(advertised, 5060),)
    assert [parse(ping[0]).sent_by() for ping in clock.play(INTERVAL)] == [b"203.0.113.5:5060"] * count
