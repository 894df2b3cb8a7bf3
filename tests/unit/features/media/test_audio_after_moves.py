"""Decisions that depend on a relay's packet counts. A real rtpengine negotiates, and the counts are scripted."""

import re
import shutil
from collections import defaultdict
from functools import partial
from math import inf

import orjson
import pytest

from loadtests.nodes.rtpengine import Rtpengine
from proxy.features.media.bencode import bencode_dumps, bencode_loads
from proxy.features.media.relay_audio import MIN_SILENCE_MS_BY_FEWER_CALLS, MIN_SILENT_CALLS, PROOF_LIFETIME_MS
from proxy.shm.gateway_table import IS_DISABLED_FIELD
from tests.support.media.offer_answer import streams_of
from tests.support.media.office import RELAY_NAMES, Office

pytestmark = [
    pytest.mark.skipif(not shutil.which("rtpengine"), reason="needs rtpengine"),
    pytest.mark.usefixtures("unchecked_sdp"),
]
PUBLIC = {b"address": b"198.51.100.7", b"port": 61_000}
OLD, NEW = False, True
STAYS = "media is not moved unless forced"


class CountingOffice(Office):
    """Each party sends 50 packets per second to both of its call's sessions, unless the test says otherwise."""

    def __init__(self, *arguments):
        self.stops_at = defaultdict(lambda: inf)  # by session and the party's tag
        self.behind_nat, self.final_timeouts = set(), 0
        self.sends_rtcp = set()
        self.is_undecryptable = lambda tag: False  # at the new session
        self._started_at = {}
        super().__init__(*arguments)

    @property
    def now(self):
        return self.world.worker.wall_ms / 1_000

    def stop(self, session, *calls):
        self.stops_at.update({(session, tag_of(call)): self.now for call in calls})

    def resume(self, session, *calls):
        self.stops_at.update({(session, tag_of(call)): inf for call in calls})

    def _ask_relay(self, command):
        cookie, _, body = super()._ask_relay(command).partition(b" ")
        response, call_id = bencode_loads(body), bencode_loads(command.partition(b" ")[2]).get(b"call-id", b"")
        if b"statistics" in response:
            response = {"statistics": {"totalstatistics": {"finaltimeoutsessions": self.final_timeouts}}}
        started_at = self._started_at.setdefault(call_id, self.now)
        for tag, leg in response.get(b"tags", {}).items() if b"5:query" in command else ():
            stream, is_new = leg[b"medias"][0][b"streams"][0], call_id.count(b"/") > 1
            until = min(self.stops_at[is_new, tag], self.now)
            count, is_rejected = max(0, int(50 * (until - started_at))), is_new and self.is_undecryptable(tag)
            stream[b"stats"] = {"packets": count * (not is_rejected), "errors": count * is_rejected}
            stream[b"last packet"], stream[b"SSRC"], response[b"last signal"] = int(until), count, 0
            for rtcp in leg[b"medias"][0][b"streams"][1:]:
                rtcp[b"stats"], rtcp[b"last packet"] = {"packets": int(tag in self.sends_rtcp)}, int(until)
            if tag in self.behind_nat and count:
                stream[b"endpoint"] = PUBLIC
        return cookie + b" " + bencode_dumps(response)

    def connect(self, kind="rtp", session_lines=""):
        """Return both ends of a new call with a plain callee."""
        alice, bob = self.phone("alice", kind), self.phone(f"bob{len(self.phones)}", "rtp")
        alice.session_lines = session_lines
        return alice.dial(bob.user), bob.call

    def list_moves(self):
        return [move for call in self.dialogs() for move in orjson.loads(call.media_stats or b"{}").get("moves", ())]

    def count_warnings(self, text):
        self.expected_warnings.add(text)
        return sum(event[1] == text for event in self.world.log.events)


def tag_of(call):
    return call.sip.local.rpartition("=")[2].encode()


def list_offers(call):
    """Return the streams of each re-INVITE that a party has received."""
    invites = [each for each in call.sip.received if each.is_request and each.method == "INVITE" and each.to_tag]
    return [streams_of(each.body.decode()) for each in invites]


@pytest.fixture(scope="module")
def relay(tmp_path_factory):
    with Rtpengine(tmp_path_factory.mktemp("relay")) as running:
        yield running


@pytest.fixture
def office(tmp_path, relay):
    return CountingOffice(tmp_path, relay)


# -- encryption -----------------------------------------------------------------------------------

RISKY_CALLS = {
    "dtls": ("dtls", "", 0),
    "sdes_key": ("srtp", "a=tool:baresip 1.0.0\r\n", 0),
    "sdes_rollover": ("srtp", "", 1_320),
    "": ("srtp", "a=tool:baresip 3.12.0\r\n", 1_200),
}


@pytest.mark.parametrize("risk", RISKY_CALLS)
@pytest.mark.parametrize("reason", ["command", "forced", "silence", "crash", "restart"])
def test_call_that_a_move_may_silence_stays_on_a_relay_that_may_work(office, risk, reason):
    kind, session_lines, age_s = RISKY_CALLS[risk]
    calls = office.connect(kind, session_lines)
    office.run(age_s)
    office.is_unreachable_relay_silent = reason == "silence"
    office.start_move({"forced": "command", "silence": "cut link"}.get(reason, reason), is_forced=reason == "forced")
    office.wait(8)
    stays = (reason == "command" and risk != "") or (reason == "silence" and risk in ("dtls", "sdes_key"))
    assert (len(list_offers(calls[0])), office.count_warnings(STAYS)) == (not stays, stays)
    assert [move.get("no_audio_cause") for move in office.list_moves()] == [risk if risk == "sdes_key" else None] * (
        not stays
    )
    office.assert_connected(*calls)


@pytest.mark.parametrize("reason", ["restart", "command"])
@pytest.mark.parametrize("starts_over", [True, False])
def test_phone_with_a_rollover_counter_is_made_to_start_a_new_stream(office, reason, starts_over):
    alice, bob = calls = office.connect("srtp")
    has_swapped = lambda: any(not offer[0].port for offer in list_offers(alice))  # noqa: E731
    office.is_undecryptable = lambda tag: tag == tag_of(alice) and not (starts_over and has_swapped())
    office.wait(2), office.start_move(reason), office.wait(7)
    assert [[stream.port > 0 for stream in offer] for offer in list_offers(alice)][:4] == [
        *([True], [True, False], [False, True], [True, False])
    ]
    if starts_over or reason == "restart":
        (move,) = office.list_moves()
        assert (move.get("no_audio_cause"), len(list_offers(bob))) == (None if starts_over else "sdes_rollover", 1)
    else:
        assert (office.list_moves(), office.count_warnings("cannot move media")) == ([], 1)
    office.assert_connected(*calls)


def test_parties_renegotiate_and_move_again_with_a_spare_stream(office):
    alice, bob = calls = office.connect("srtp")
    office.is_undecryptable = lambda tag: tag == tag_of(alice) and len(list_offers(alice)) % 4 == 1
    for _ in range(2):
        office.start_move("restart"), office.wait(4)
        for call in calls * 2:
            call.hold(not call.is_holding)
        office.assert_connected(*calls)
    assert max(len(offer) for offer in list_offers(alice) + list_offers(bob)) == 2


@pytest.mark.parametrize(("kind", "role"), [("dtls", "passive"), ("webrtc", "active")])
def test_phone_without_ice_starts_the_dtls_handshake(office, kind, role):
    alice, bob = office.connect(kind)
    for call in (alice, bob, alice):
        assert (alice.dtls_role == "active") == (role == "passive")
        call.hold(False)
    office.assert_connected(alice, bob)


# -- a move by command ----------------------------------------------------------------------------


@pytest.mark.parametrize("index", [0, 1], ids=["caller", "callee"])
@pytest.mark.parametrize("habit", ["keeps the address", "latches", "pauses"])
def test_command_returns_to_the_old_relay_only_if_a_party_still_sends_there(office, index, habit):
    calls, sessions = office.connect(), office.relay.active_call_ids()
    party = calls[index]
    office.wait(2), office.stop(NEW, party), office.start_move("command"), office.run(0.05)
    habit == "pauses" and office.stop(OLD, party)
    office.before_delivery = lambda: habit == "latches" and len(list_offers(party)) > 1 and office.resume(NEW, party)
    office.wait(3)
    has_returned = habit == "keeps the address"
    assert (office.relay.active_call_ids() == sessions, len(office.list_moves())) == (has_returned, not has_returned)
    assert office.count_warnings("cannot move media") == has_returned
    interrupted_s = orjson.loads(office.dialogs()[0].media_stats).get("seconds_interrupted", 0)
    assert (0 < interrupted_s <= 1.5) == has_returned
    office.assert_connected(*calls)


def test_party_that_latches_after_its_first_packets_gets_the_offer_again(office):
    party, _ = office.connect()
    office.stops_at[NEW, tag_of(party)] = office.now + 0.15
    office.start_move("restart"), office.wait(7)
    assert (len(list_offers(party)), office.list_moves()[0]["no_audio_from"]) == (2, ["caller"])


# -- a relay whose control port is silent ---------------------------------------------------------


def cut_control_link(office):
    office.is_unreachable_relay_silent = True
    office.expected_warnings.add("cannot move media")
    office.start_move("cut link")


@pytest.mark.parametrize("index", [0, 1], ids=["caller", "callee"])
@pytest.mark.parametrize("habit", ["keeps the address", "is muted behind NAT", "is undecryptable"])
def test_party_that_a_move_silences_returns_to_a_relay_that_may_work(office, index, habit):
    calls = office.connect("srtp" if habit == "is undecryptable" and not index else "rtp")
    party, sessions, ports = calls[index], office.relay.active_call_ids(), [streams_of(x.remote)[0].port for x in calls]
    if habit == "is muted behind NAT":
        office.behind_nat = office.sends_rtcp = {tag_of(party)}
    office.wait(2)
    if habit == "is undecryptable" and not index:
        office.is_undecryptable = lambda tag: tag == tag_of(party)
    else:
        office.stop(NEW, party)
    cut_control_link(office), office.wait(16)
    assert (office.list_moves(), [streams_of(call.remote)[0].port for call in calls]) == ([], ports)
    assert 0 < orjson.loads(office.dialogs()[0].media_stats)["seconds_interrupted"] < 3
    office.assert_connected(*calls)
    office.unreachable_relays.clear(), office.wait(3)
    assert (office.relay.active_call_ids(), office.dialogs()[0].media_move) == (sessions, b"")


@pytest.mark.parametrize("habit", ["talks", "sends only RTCP", "suppresses silence", "is held", "both are quiet"])
def test_quiet_party_does_not_keep_a_call_on_a_silent_relay(office, habit):
    alice, bob = office.connect(session_lines="a=silenceSupp:on\r\n" * (habit == "suppresses silence"))
    habit == "is held" and bob.hold()
    office.sends_rtcp = {tag_of(alice)} if habit == "sends only RTCP" else set()
    office.stop(NEW, *{"talks": [], "both are quiet": [alice, bob]}.get(habit, [alice]))
    cut_control_link(office), office.wait(7)
    (move,) = office.list_moves()
    assert (move["cause"], move["seconds"] < 5.5, office.count_warnings("cannot move media")) == (
        *("relay_unreachable", True, 0),
    )


@pytest.mark.parametrize("reason", ["command", "cut link"])
def test_call_returns_from_a_relay_that_receives_no_rtp(office, reason):
    calls = office.connect()
    ports = [streams_of(call.remote)[0].port for call in calls]
    office.expected_warnings.add("cannot move media")
    office.wait(2), office.stop(NEW, *calls)
    cut_control_link(office) if reason == "cut link" else office.start_move(reason)
    office.wait(8)
    assert (office.list_moves(), [streams_of(call.remote)[0].port for call in calls]) == ([], ports)
    assert 0 < orjson.loads(office.dialogs()[0].media_stats)["seconds_interrupted"] <= 1.5
    office.assert_connected(*calls)


def test_quiet_call_leaves_a_silent_relay_for_one_that_receives_other_calls(office):
    calls = office.connect()
    office.wait(2), office.stop(NEW, *calls)
    office.media.relay_client.liveness.audio.is_receiving_audio = lambda _: True
    cut_control_link(office), office.wait(8)
    assert (len(office.list_moves()), office.count_warnings("cannot move media")) == (1, 0)


def test_call_that_has_returned_to_a_dead_relay_moves_once_its_party_talks(office):
    calls = office.connect()
    office.stop(NEW, calls[0]), cut_control_link(office), office.wait(7)
    assert (office.list_moves(), office.count_warnings("cannot move media")) == ([], 1)
    office.resume(NEW, calls[0]), office.wait(5)
    assert len(office.list_moves()) == 1
    office.assert_connected(*calls)


# -- NAT ------------------------------------------------------------------------------------------


def list_destinations(office):
    (call_id,) = office.relay.active_call_ids()
    legs = office.relay.ng_command("query", **{"call-id": call_id})[b"tags"].values()
    return [leg[b"medias"][0][b"streams"][0][b"endpoint"][b"address"] for leg in legs]


@pytest.mark.parametrize("is_behind_nat", [False, True])
@pytest.mark.parametrize("sends_when_asked", [False, True])
def test_held_phone_behind_nat_is_asked_to_send(office, is_behind_nat, sends_when_asked):
    alice, bob = office.connect()
    office.behind_nat = {tag_of(alice)} if is_behind_nat else set()
    office.wait(2), bob.hold(), office.stop(OLD, alice), office.stop(NEW, alice)
    office.before_delivery = lambda: sends_when_asked and len(list_offers(alice)) > 2 and office.resume(NEW, alice)
    office.start_move("restart"), office.wait(7)
    directions = [offer[0].direction for offer in list_offers(alice)]
    assert directions == ["sendonly", "sendonly", *["sendrecv", "sendonly"] * is_behind_nat]
    (move,) = office.list_moves()
    assert move.get("no_audio_to") == (["caller"] if is_behind_nat and not sends_when_asked else None)
    bob.hold(False), alice.hold(False)
    assert (PUBLIC[b"address"] in list_destinations(office)) == is_behind_nat
    office.assert_valid()


@pytest.mark.parametrize("remedy", ["hold", "stream"])
@pytest.mark.parametrize("fault", [500, 488, 491, "crash before it", "crash during it"])
def test_remedy_is_finished_if_its_last_offer_fails(office, remedy, fault):
    alice, bob = office.connect("srtp" if remedy == "stream" else "rtp")
    if remedy == "hold":
        office.behind_nat = {tag_of(alice)}
        office.wait(2), bob.hold(), office.stop(OLD, alice), office.stop(NEW, alice)
    else:
        office.is_undecryptable = lambda tag: tag == tag_of(alice) and len(list_offers(alice)) < 3
    is_temporary = lambda offer: offer[0].direction == "sendrecv" if remedy == "hold" else not offer[0].port  # noqa: E731
    alice.endpoint.checker.checks_origin = False  # an offer that a crash has lost uses up a version
    faults = [fault]

    def inject():
        if faults and any(map(is_temporary, list_offers(alice))):
            alice.endpoint.reinvite_status = fault if isinstance(fault, int) else 200
            if fault != "crash during it" or not is_temporary(list_offers(alice)[-1]):
                isinstance(faults.pop(), str) and office.restart_worker()

    office.before_delivery = inject
    office.start_move("restart"), office.wait(3)
    assert not faults
    alice.endpoint.reinvite_status = 200
    office.wait(8)
    offer, answer = streams_of(alice.remote), streams_of(alice.local)
    assert (is_temporary(offer), answer[0].direction) == (False, "recvonly" if remedy == "hold" else "sendrecv")
    assert answer[0].port
    offer_count = len(list_offers(alice))
    office.wait(70)
    assert len(list_offers(alice)) == offer_count
    office.assert_valid()


def test_no_sdp_shows_the_private_address_after_a_move(office):
    alice, bob = calls = office.connect()
    office.behind_nat = {tag_of(alice), tag_of(bob)}
    office.wait(2), office.start_move("restart"), office.wait(2)
    assert PUBLIC[b"address"] in list_destinations(office)
    assert {line for call in calls for line in call.remote.splitlines() if line.startswith("c=")} == {
        f"c=IN IP4 {office.relay.host}"
    }


def test_no_sdp_shows_a_session_level_address_that_the_streams_override(office):
    alice, bob = office.phone("alice", "rtp"), office.phone("bob", "rtp")
    for phone in (alice, bob):
        phone.edit_sdp = lambda sdp, host=phone.host: sdp.replace("\r\na=rtpmap", f"\r\nc=IN IP4 {host}\r\na=rtpmap")
    calls = alice.dial("bob"), bob.call
    assert not [call for call in calls for phone in (alice, bob) if f"c=IN IP4 {phone.host}\r" in call.remote]
    office.assert_connected(*calls)


def test_command_waits_until_a_muted_phone_behind_nat_talks(office):
    alice, _ = office.connect()
    office.behind_nat = {tag_of(alice)}
    office.wait(2), office.stop(OLD, alice), office.start_move("command"), office.wait(10)
    assert (list_offers(alice), office.count_warnings(STAYS)) == ([], 1)
    office.resume(OLD, alice), office.wait(3)
    assert len(office.list_moves()) == 1


# -- a relay without audio ------------------------------------------------------------------------


def connect_on_first_relay(office, count):
    table, relays = office.media.relay_client.relay_health_table, office.media.relay_client.relays_by_name
    office.expected_warnings |= {f"media relay {text}" for text in ("seems to receive no audio", "receives no audio")}
    calls = []
    for is_disabled in (1, 0):
        for name in RELAY_NAMES[1:]:
            table.write_u32(relays[name].state_table_row, IS_DISABLED_FIELD, is_disabled)
        calls = calls or [office.connect() for _ in range(count)]
    office.wait(4)
    return calls


def is_first_relay_chosen(office):
    select, now_ms = office.media.relay_client.select_relays, office.world.worker.wall_ms
    return any(select(b"%d" % key).next_gateway(now_ms).name == RELAY_NAMES[0] for key in range(30))


@pytest.mark.parametrize("first_rejects", [False, True])
def test_relay_without_audio_loses_all_its_calls_and_gets_no_new_ones(office, first_rejects):
    calls = connect_on_first_relay(office, MIN_SILENT_CALLS + 2)
    office.expected_warnings.add("cannot move media")
    calls[0][0].hold(), office.stop(OLD, *(call for pair in calls for call in pair))
    rejecting = []

    def reject_first_trial():
        for pair, call in ((pair, call) for call in office.dialogs() if call.media_move for pair in calls):
            if first_rejects and not rejecting and pair[0].sip.call_id.encode() == call.call_id:
                rejecting.append(pair[1].endpoint)
                pair[1].endpoint.reinvite_status = 488

    office.before_delivery = reject_first_trial
    office.wait(12)
    assert [move["cause"] for move in office.list_moves()] == ["relay_without_audio"] * (len(calls) - first_rejects)
    assert (is_first_relay_chosen(office), office.count_warnings("media relay receives no audio")) == (False, 1)
    office.run(PROOF_LIFETIME_MS / 1_000)
    assert is_first_relay_chosen(office)


@pytest.mark.parametrize(("count", "silence_ms"), MIN_SILENCE_MS_BY_FEWER_CALLS.items())
def test_relay_without_audio_is_noticed_later_if_it_has_few_calls(office, count, silence_ms):
    calls = connect_on_first_relay(office, count)
    office.stop(OLD, *(call for pair in calls for call in pair)), office.wait(silence_ms // 1_000 - 1)
    assert (office.list_moves(), is_first_relay_chosen(office)) == ([], True)
    office.wait(6)
    assert [move["cause"] for move in office.list_moves()] == ["relay_without_audio"] * count
    assert not is_first_relay_chosen(office)


@pytest.mark.parametrize(
    "silence", ["only one call", "on hold", "one talks", "one after the other", "one party each", "no RTP"]
)
def test_quiet_calls_do_not_make_a_relay_suspect(office, silence):
    if silence == "no RTP":
        office.stops_at = defaultdict(float)
    calls = connect_on_first_relay(office, 1 if silence == "only one call" else MIN_SILENT_CALLS + 1)
    for pair in calls[silence == "one talks" :]:
        silence == "on hold" and pair[0].hold()
        office.stop(OLD, *pair[silence == "one party each" :]) if silence != "no RTP" else None
        office.wait(2 * (silence == "one after the other"))
    office.wait(30 if silence == "only one call" else 8)
    assert not [event for event in office.world.log.events if event[0] == "warning"]
    assert (office.list_moves(), is_first_relay_chosen(office)) == ([], True)


def test_parties_that_only_open_their_nat_do_not_make_a_relay_suspect(office):
    office.stops_at = defaultdict(lambda at=office.now + 0.05: at)
    connect_on_first_relay(office, MIN_SILENT_CALLS + 1), office.wait(8)
    assert not [event for event in office.world.log.events if event[0] == "warning"]
    assert (office.list_moves(), is_first_relay_chosen(office)) == ([], True)


def test_calls_that_all_fall_silent_cost_one_trial(office):
    parties = [call for pair in connect_on_first_relay(office, MIN_SILENT_CALLS) for call in pair]
    office.stop(OLD, *parties), office.stop(NEW, *parties), office.wait(11)  # the suspicion lasts until 13 s
    assert (len(office.list_moves()), office.count_warnings("media relay receives no audio")) == (1, 0)
    office.resume(OLD, *parties), office.wait(1)
    assert (is_first_relay_chosen(office), office.count_warnings("media relay receives audio again")) == (True, 1)


# -- without a move -------------------------------------------------------------------------------


@pytest.mark.parametrize("final_timeouts", [0, 3])
def test_relays_final_timeout_is_reported(office, final_timeouts):
    office.connect()
    office.final_timeouts = final_timeouts
    office.start_move("restart"), office.wait(1)
    warning = "rtpengine's final-timeout does not end calls: set [dialog] default_timeout"
    assert office.count_warnings(warning) == bool(final_timeouts)


@pytest.mark.parametrize("is_automatic", [False, True])
def test_audio_check_without_a_move_obeys_the_setting_and_counts_no_move(office, is_automatic):
    office.moves.settings = office.moves.settings._replace(is_automatic=is_automatic)
    _, bob = office.connect()
    office.stop(OLD, bob), office.moves.check_audio(*office.dialogs()), office.wait(7)
    assert (len(list_offers(bob)), office.world.count("sipherd:media_moves_without_audio")) == (is_automatic, 0)


def with_dtmf(sdp, number):
    head, _, rest = sdp.partition("\r\na=rtpmap")
    return f"{head} {number}\r\na=rtpmap:{number} telephone-event/8000\r\na=rtpmap{rest}" if number else sdp


@pytest.mark.parametrize("adopts", [(True, True), (True, False), (False, True), (False, False)])
def test_each_party_is_sent_dtmf_with_the_payload_type_of_its_last_sdp_after_a_move(office, adopts):
    def list_types(sdp):
        return re.findall(r"(\d+) telephone-event", sdp)

    def edit(phone, own_type, does_adopt, sdp):
        return with_dtmf(sdp, next(iter(list_types(phone.call.remote) * does_adopt), own_type))

    phones = office.phone("alice", "rtp"), office.phone("bob", "rtp")
    for phone, own_type, does_adopt in zip(phones, (101, 96), adopts, strict=True):
        phone.edit_sdp = partial(edit, phone, own_type, does_adopt)
    calls = phones[0].dial("bob"), phones[1].call
    for _ in range(2):
        office.start_move("restart"), office.wait(1)
        assert [list_types(call.remote) for call in calls] == [list_types(call.local) for call in calls[::-1]]
    office.assert_connected(*calls)


@pytest.mark.parametrize("codecs", [(), ("PCMU",)], ids=["passed through", "transcoded"])
@pytest.mark.parametrize(("offered", "answered", "expected"), [(101, 101, 101), (101, 96, 96), (101, 0, 0), (0, 96, 0)])
def test_answer_keeps_its_own_payload_type_for_dtmf(office, codecs, offered, answered, expected):
    alice, bob = office.phone("alice", "rtp"), office.phone("bob", "rtp")
    office.anchor_options, bob.codecs = {"codecs": codecs}, ["0"] if codecs else ["8"]
    alice.edit_sdp, bob.edit_sdp = (lambda sdp, number=number: with_dtmf(sdp, number) for number in (offered, answered))
    call = alice.dial("bob")
    assert streams_of(call.remote)[0].formats == ["8", *[str(expected)] * bool(expected)]
    assert (f"a=rtpmap:{expected} telephone-event/8000" in call.remote) == bool(expected)
    office.assert_connected(call, bob.call)
