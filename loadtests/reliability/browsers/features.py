"""The call features, and the clients that take their roles. Each returns the two parties that end up in a call."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from operator import ne
from time import sleep

from loadtests.nodes.servers import wait_until
from loadtests.reliability.browsers.office import MUSIC_HZ, TIMEOUT_S, Client, Office

Parties = tuple[Client, Client]


def expect_audio(one: Client, other: Client) -> None:
    """Wait until each of two parties hears the other's tone."""
    for listener, speaker in ((one, other), (other, one)):
        listener.expect("up")
        listener.expect_tone(speaker.tone_hz)


def _answer(callee: Client) -> None:
    callee.expect("ringing")
    callee.answer()
    callee.expect("up")


def _connect(caller: Client, callee: Client) -> None:
    caller.dial(callee.uri)
    _answer(callee)
    expect_audio(caller, callee)


def _hold(holder: Client, held: Client, is_on: bool = True) -> None:
    sleep(0.7)  # SIP.js repeats its last 200 if the next re-INVITE arrives within T1, and JsSIP ACKs the wrong one
    holder.hold(is_on)
    holder.expect("up")
    held.expect("up")


def _hold_and_resume(holder: Client, held: Client) -> None:
    _hold(holder, held)
    _hold(holder, held, False)


def hold(_: Office, caller: Client, callee: Client) -> Parties:
    _connect(caller, callee)
    _hold_and_resume(caller, callee)
    expect_audio(caller, callee)
    _hold_and_resume(callee, caller)
    return caller, callee


def _expect_video(party: Client) -> None:
    before = party.decoded_frames()
    assert wait_until(lambda: party.decoded_frames() > before + 1, TIMEOUT_S, 0.3), f"{party.user} gets no video"


def _expect_ice_responses(*parties: Client) -> None:
    """Wait for a successful ICE check on each transport. Chromium's media outlasts failing checks by seconds."""
    for party, before in [(party, party.ice_responses()) for party in parties if party.is_browser]:
        is_alive = partial(_has_new_ice_responses, party, before)
        assert wait_until(is_alive, TIMEOUT_S, 0.5), f"{party.user}'s ICE checks fail"


def _has_new_ice_responses(party: Client, before: list[int]) -> bool:
    counts = party.ice_responses()
    return len(counts) == len(before) > 0 and all(map(ne, counts, before))


def ice_restart(office: Office, caller: Client, callee: Client) -> Parties:
    """Each browser loses its media path, as on a change of network, and restarts ICE."""
    _connect(caller, callee)
    for party in (caller, callee):
        office.block_port(party.media_port())
        party.restart_ice()
        party.expect("up")
        expect_audio(caller, callee)
    _hold_and_resume(caller, callee)
    _expect_ice_responses(caller, callee)
    return caller, callee


def _kill_and_start_relay(office: Office) -> None:
    assert office.relay.process is not None
    office.relay.process.kill()
    office.relay.process.wait()
    office.relay.start()


def _restart_relay(office: Office) -> None:
    _kill_and_start_relay(office)
    assert wait_until(office.relay.active_call_ids, TIMEOUT_S, 0.1), "the call is not moved"
    sleep(1)  # for the re-INVITEs, and so that no buffered audio is judged


def with_relay_restart(feature: Callable[..., Parties]) -> Callable[..., Parties]:
    """Return a feature that ends with a restart of rtpengine, and a hold on the new session."""

    def run(office: Office, *clients: Client) -> Parties:
        parties = feature(office, *clients)
        expect_audio(*parties)
        _restart_relay(office)
        expect_audio(*parties)
        _hold_and_resume(*parties)
        _expect_ice_responses(*parties)
        for party in parties if "video" in feature.__name__ else ():
            _expect_video(party)
        return parties

    run.__name__ = f"{feature.__name__}_with_relay_restart"
    return run


def parking_with_relay_restart(office: Office, caller: Client, retriever: Client) -> Parties:
    slot = office.next_parking_slot()
    caller.dial(slot)
    caller.expect_tone(MUSIC_HZ)
    _restart_relay(office)
    caller.expect_tone(MUSIC_HZ)
    retriever.dial(slot)
    return caller, retriever


def ringing_with_relay_restart(office: Office, caller: Client, callee: Client) -> Parties:
    caller.dial(callee.uri)
    callee.expect("ringing")
    _kill_and_start_relay(office)
    _answer(callee)
    return caller, callee


def reinvite_without_sdp(_: Office, desk: Client, browser: Client) -> Parties:
    _connect(desk, browser)
    desk.request_offer()
    return desk, browser


def invite_without_sdp(_: Office, desk: Client, browser: Client) -> Parties:
    desk.dial(browser.uri, False)
    _answer(browser)
    return desk, browser


def fork(office: Office, caller: Client, like_callee: Client) -> Parties:
    """Three devices of one user ring, and the desk phone sends early media."""
    devices = {kind: office.client(kind, "team") for kind in ("jssip", "pjsip", "sipjs")}
    caller.dial(devices["pjsip"].uri)
    for device in devices.values():
        device.expect("ringing")
    devices["pjsip"].answer(183)
    if caller.kind != "sipjs":  # it plays no early media by default
        caller.expect_tone(devices["pjsip"].tone_hz)
    callee = devices.pop(like_callee.kind)
    _answer(callee)
    for device in devices.values():
        device.expect("ended")
    return caller, callee


def voicemail(office: Office, caller: Client, callee: Client) -> Parties:
    mailbox = office.client("pjsip", "voicemail")
    caller.dial(callee.uri)
    callee.expect("ringing")
    callee.hang_up()
    _answer(mailbox)
    return caller, mailbox


def click_to_dial(office: Office, first: Client, second: Client) -> Parties:
    office.server.ctl("b2b_trigger_scenario", scenario_id="click", entity1=f"a,{first.uri}", entity2=f"b,{second.uri}")
    _answer(first)
    _answer(second)
    return first, second


def blind_transfer(_: Office, transferee: Client, transferor: Client, target: Client) -> Parties:
    """The transferor hangs up while the target rings, so the transferee hears music."""
    _connect(transferee, transferor)
    transferor.transfer(target.uri)
    target.expect("ringing")
    transferor.hang_up()
    transferee.expect_tone(MUSIC_HZ)
    _answer(target)
    return transferee, target


def repeated_transfer(office: Office, transferee: Client, transferor: Client, target: Client) -> Parties:
    """The target is busy at first. After the second attempt it transfers the call back."""
    _connect(transferee, transferor)
    transferor.transfer(target.uri)
    target.expect("ringing")
    target.hang_up()
    mailbox = office.client("pjsip", "voicemail")
    mailbox.expect("ringing")
    mailbox.hang_up()
    expect_audio(transferee, transferor)
    for leaving, joining in ((transferor, target), (target, transferor)):
        leaving.transfer(joining.uri)
        _answer(joining)
        leaving.expect("ended")
        expect_audio(transferee, joining)
    return transferee, transferor


def attended_transfer(_: Office, transferee: Client, transferor: Client, target: Client) -> Parties:
    _connect(transferee, transferor)
    _hold(transferor, transferee)
    _connect(transferor, target)
    if target.is_browser:  # a held browser offers recvonly; PJSIP, if not held, sends an UPDATE afterwards
        _hold(transferor, target)
    transferor.join_calls()
    transferor.expect("ended")
    expect_audio(transferee, target)
    _hold_and_resume(transferee, target)
    return transferee, target


def with_video(feature: Callable[..., Parties]) -> Callable[..., Parties]:
    """Return a feature in which all browsers use video. If two of them remain, they must see each other."""

    def run(office: Office, *clients: Client) -> Parties:
        browsers = [client for client in clients if client.is_browser]
        for browser in browsers:
            browser.use_video()
        parties = feature(office, *clients)
        expect_audio(*parties)
        _expect_ice_responses(*parties)
        if len(browsers) == len(clients) and feature is not parking:  # a parking slot rejects video
            for party in parties:
                _expect_video(party)
        return parties

    run.__name__ = f"video_{feature.__name__}"
    return run


def parking(office: Office, parked: Client, parker: Client, retriever: Client) -> Parties:
    slot = office.next_parking_slot()
    _connect(parked, parker)
    parker.transfer(slot)
    parker.expect("ended")
    parked.expect_tone(MUSIC_HZ)
    _hold_and_resume(parked, parked)
    parked.expect_tone(MUSIC_HZ)
    retriever.dial(slot)
    return parked, retriever


def pickup(_: Office, caller: Client, callee: Client, picker: Client) -> Parties:
    caller.dial(callee.uri)
    callee.expect("ringing")
    sleep(0.5)  # time for the 180
    picker.dial(callee.uri.replace(":", ":*8"))
    callee.expect("ended")
    return caller, picker


def call_limit(_: Office, user: Client, carrier: Client) -> Parties:
    """A user's third call to the carrier is rejected, until the first two have ended."""
    _connect(user, carrier)
    _connect(user, carrier)
    user.dial(carrier.uri)
    user.expect("ended")
    assert len(carrier.states()) == 2, "the carrier got a call beyond the limit"
    assert not user.reset()
    carrier.expect("ended")
    _connect(user, carrier)
    return user, carrier


# Each client takes each role.
_PAIRS = ["jssip sipjs", "sipjs pjsip", "pjsip jssip"]
_TRIPLES = [
    "jssip sipjs pjsip",
    "sipjs pjsip jssip",
    "pjsip jssip sipjs",
    "jssip jssip sipjs",
    "pjsip_srtp sipjs jssip",
]
_BROWSERS = ["jssip sipjs", "sipjs jssip"]
_VIDEO_TRIPLES = ["jssip sipjs pjsip", "sipjs jssip jssip", "pjsip jssip sipjs"]
CELLS: dict[Callable[..., Parties], list[str]] = {
    hold: [*_PAIRS, "pjsip_srtp jssip", "example sipjs"],
    with_video(hold): [*_BROWSERS, "jssip pjsip"],
    ice_restart: _BROWSERS,
    reinvite_without_sdp: ["pjsip jssip", "pjsip sipjs"],
    invite_without_sdp: ["pjsip sipjs"],  # JsSIP cannot answer one
    fork: _PAIRS,
    voicemail: _PAIRS,
    click_to_dial: _PAIRS,
    blind_transfer: [*_TRIPLES, "pjsip example jssip", "pjsip_srtp jssip pjsip", "pjsip_srtp sipjs pjsip_srtp"],
    repeated_transfer: ["jssip sipjs jssip"],
    attended_transfer: [*_TRIPLES, "sipjs jssip pjsip", "pjsip example jssip"],
    **{with_video(feature): _VIDEO_TRIPLES for feature in (blind_transfer, attended_transfer, parking)},
    parking: _TRIPLES,
    pickup: _TRIPLES,
    with_relay_restart(hold): ["jssip sipjs", "sipjs pjsip", "pjsip_srtp jssip", "pjsip_srtp pjsip_srtp"],
    with_relay_restart(with_video(attended_transfer)): ["jssip sipjs jssip"],
    parking_with_relay_restart: ["jssip pjsip", "pjsip sipjs"],
    ringing_with_relay_restart: ["jssip pjsip", "pjsip sipjs"],
}
_WITH_CARRIER = ["carrier jssip sipjs", "jssip sipjs carrier"]
PROVIDER_CELLS: dict[Callable[..., Parties], list[str]] = {
    hold: ["jssip carrier", "carrier sipjs"],
    call_limit: ["jssip carrier"],
    with_relay_restart(hold): ["jssip carrier", "carrier pjsip"],
    with_relay_restart(blind_transfer): _WITH_CARRIER,
    fork: ["carrier jssip", "jssip sipjs"],
    voicemail: ["carrier sipjs", "jssip sipjs"],
    click_to_dial: ["jssip carrier"],
    blind_transfer: [*_WITH_CARRIER, "pjsip_srtp jssip carrier"],
    repeated_transfer: ["carrier sipjs jssip"],
    attended_transfer: _WITH_CARRIER,
    with_video(attended_transfer): ["carrier sipjs jssip"],
    parking: ["carrier jssip sipjs", "sipjs pjsip jssip"],
    pickup: ["carrier sipjs jssip", "jssip sipjs pjsip"],
}
