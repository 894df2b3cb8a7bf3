"""Tests for SDP offer/answer tracking and its storage in the dialog record."""

from __future__ import annotations

import zlib
from random import Random

import pytest

from proxy.features.media.compression import MAX_UNCOMPRESSED_BYTES
from proxy.features.media.session import (
    Link,
    MediaSession,
    PartySdp,
    decode_media_session,
)
from proxy.limits.bounds import MAX_MEDIA_RECORD_BYTES, MAX_PARTIES_WITH_STORED_SDP
from proxy.shm.named_values import decode_pairs, encode_pairs
from proxy.sip.address import parse_address
from proxy.sip.message import Message, parse

AUDIO, SRTP, FAX = b"m=audio 4 RTP/AVP 0", b"m=audio 4 RTP/SAVP 0", b"m=image 4 udptl t38"


def session_with(**attributes: object) -> MediaSession:
    session = MediaSession()
    for name, value in attributes.items():
        setattr(session, name, value)
    return session


def state_of(session: MediaSession) -> dict[str, object]:
    """Return all data attributes of a session, in a form that can be compared."""
    names = [name for name in dir(session) if not name.startswith("_") and name != "relay_set"]
    state = {name: value for name in names if not callable(value := getattr(session, name))}
    return state | {"sdp_by_tag": {tag: (s.received_sdp, s.rewritten_sdp) for tag, s in session.sdp_by_tag.items()}}


def build_message(method: str, from_tag: str, to: str, status: int = 0) -> Message:
    """Build a request from tag `from_tag` to tag `to`, or a response if `status` is given."""
    first = f"SIP/2.0 {status} Answer" if status else f"{method} sip:x@192.0.2.2 SIP/2.0"
    tags = [f";tag={tag}" if tag else "" for tag in ((to, from_tag) if status else (from_tag, to))]
    lines = [first, "Via: SIP/2.0/UDP 192.0.2.1;branch=z9hG4bK1", "Call-ID: 1", f"CSeq: 1 {method}"]
    lines += [f"From: <sip:a@b>{tags[0]}", f"To: <sip:c@d>{tags[1]}", "", ""]
    return parse("\r\n".join(lines).encode())


@pytest.mark.parametrize(
    ("message", "answered_by", "is_answer"),
    [
        (build_message("INVITE", "alice", "bob", 200), b"", True),
        (build_message("INVITE", "bob", "alice", 200), b"", False),  # the offerer repeats its offer
        (build_message("ACK", "alice", "bob"), b"", True),
        (build_message("INVITE", "alice", "bob"), b"", False),  # another offer
        (build_message("UPDATE", "alice", "bob"), b"", False),
        (build_message("PRACK", "alice", "bob"), b"", True),
        (build_message("PRACK", "alice", "bob"), b"alice", True),  # retransmission
        # the offer is already answered, so this is a new one
        (build_message("PRACK", "alice", "bob"), b"carol", False),
        (build_message("PRACK", "alice", "bob", 200), b"carol", True),
    ],
)
def test_which_messages_answer_the_pending_offer(message, answered_by, is_answer):
    session = session_with(offerer_tag=b"bob", answerer_tag=answered_by)
    assert session.carries_sdp_answer(message) == is_answer


def test_rollback_state_is_last_negotiated_sdp():
    """An unanswered offer never takes effect, and an answer clears the rollback state."""
    session = MediaSession()
    session.update_offer_answer_state(build_message("INVITE", "alice", "bob"), b"first", b"")
    assert session.rollback_sdp == b""
    session.update_offer_answer_state(build_message("INVITE", "bob", "alice", 200), b"yes", b"")
    for text in (b"second", b"third"):
        session.update_offer_answer_state(build_message("UPDATE", "alice", "bob"), text, b"")
        assert session.rollback_sdp == b"first"
    session.update_offer_answer_state(build_message("UPDATE", "bob", "alice", 200), b"yes", b"")
    assert (session.rollback_sdp, session.sdp_by_tag[b"alice"].received_sdp) == (b"", b"third")


def test_offer_after_completed_negotiation_is_not_glare():
    session = session_with(offerer_tag=b"alice", answerer_tag=b"bob")
    session.sdp_by_tag = {b"alice": PartySdp(b"offer"), b"bob": PartySdp(b"yes")}
    session.update_offer_answer_state(build_message("UPDATE", "bob", "alice"), b"his own", b"")
    assert (session.rollback_sdp, session.sdp_by_tag[b"alice"].received_sdp) == (b"yes", b"offer")


def test_early_forks_are_dropped_when_one_answers():
    session = MediaSession()
    session.update_offer_answer_state(build_message("INVITE", "alice", ""), b"offer", b"")
    for name, status, fork_count in (("bob", 183, 2), ("carol", 183, 3), ("carol", 200, 2)):
        session.update_offer_answer_state(build_message("INVITE", name, "alice", status), b"yes", b"")
        assert len(session.sdp_by_tag) == fork_count
    assert session.has_sdp_of_both_parties(b"alice", b"carol")


def test_only_first_early_forks_are_tracked_up_to_limit():
    session = MediaSession()
    session.update_offer_answer_state(build_message("INVITE", "alice", ""), b"offer", b"")
    for number in range(MAX_PARTIES_WITH_STORED_SDP + 2):
        session.update_offer_answer_state(build_message("INVITE", f"phone{number}", "alice", 183), b"yes", b"")
    assert len(session.sdp_by_tag) == MAX_PARTIES_WITH_STORED_SDP
    session.update_offer_answer_state(build_message("INVITE", "phone0", "alice", 183), b"another", b"")
    assert session.sdp_by_tag[b"phone0"].received_sdp == b"another"


def test_repeated_answer_is_served_from_cache():
    """Only the latest answer is cached.

    One from another fork must switch the relay to that fork.
    """
    session = MediaSession()
    session.update_offer_answer_state(build_message("INVITE", "alice", ""), b"offer", b"")
    carol, bob = (build_message("INVITE", name, "alice", 183) for name in ("carol", "bob"))
    assert session.cached_sdp_answer(bob, b"yes") == b""
    session.update_offer_answer_state(carol, b"yes", b"of carol")
    session.update_offer_answer_state(bob, b"yes", b"of bob")
    assert session.cached_sdp_answer(bob, b"yes") == b"of bob"
    assert session.cached_sdp_answer(bob, b"another") == b""
    assert session.cached_sdp_answer(carol, b"yes") == b""
    assert session.cached_sdp_answer(build_message("UPDATE", "bob", "alice"), b"yes") == b"", (
        "a new offer with the same SDP as the answer"
    )


@pytest.mark.parametrize(
    ("text", "sides", "is_kept"),
    [
        (b"x" * 60_000, 2, True),
        (b"x" * 60_000, 3, False),
        (Random(1).randbytes(MAX_MEDIA_RECORD_BYTES), 1, False),  # too large for the dialog record
    ],
)
def test_stored_sdp_is_size_limited(text, sides, is_kept):
    """If the SDP is dropped, the call still keeps its media relay."""
    session = session_with(relay_name="engine", offerer_tag=b"0", rollback_sdp=b"1")
    session.sdp_by_tag = {b"%d" % n: PartySdp(text, text) for n in range(sides)}
    media_session = decode_media_session(session.encode())
    assert (media_session.relay_name, media_session.offerer_tag) == ("engine", b"0")
    assert (b"0" in media_session.sdp_by_tag, media_session.rollback_sdp) == (is_kept, b"1" if is_kept else b"")


V4, V6 = parse_address(b"192.0.2.1", 5060), parse_address(b"2001:db8::1", 5060)


@pytest.mark.parametrize(
    ("text", "receiver", "family"),
    [
        (b"c=IN IP6 2001:db8::7\r\n", V4, "IP6"),
        (b"c=IN IP4 10.0.0.1\r\n", V6, "IP4"),
        (b"c=IN IP4 0.0.0.0\r\n", V6, "IP6"),  # on hold
        (b"c=IN IP6 ::\r\n", V4, "IP4"),
        (b"", V6, "IP6"),
        (b"", None, ""),
    ],
)
def test_address_family_follows_sdp_of_receiver(text, receiver, family):
    session = session_with(sdp_by_tag={b"bob": PartySdp(text)})
    assert session.media_address_family(b"bob", receiver) == family
    assert MediaSession().media_address_family(b"bob", V6) == "IP6"


@pytest.mark.parametrize(
    ("receiver", "before", "text", "would"),
    [
        (SRTP, AUDIO, FAX, True),
        (AUDIO, AUDIO, FAX, False),
        (SRTP, AUDIO, AUDIO, False),
        (SRTP, FAX, FAX, False),  # already T.38
    ],
)
def test_first_t38_offer_would_lose_srtp_keys(receiver, before, text, would):
    sides = {b"alice": PartySdp(before), b"bob": PartySdp(receiver)}
    session = session_with(sdp_by_tag=sides)
    assert session.would_lose_srtp_keys(build_message("INVITE", "alice", "bob"), text) == would


def test_rejected_offer_returns_call_to_original_relay():
    session = session_with(relay_name="first", relay_call_id_suffix="7")
    session.move_to_relay("second", 8)
    session.move_to_relay("third", 9)
    assert (session.relay_name, session.relay_call_id_suffix) == ("third", "9")
    session.revert_to_previous_relay()
    assert (session.relay_name, session.relay_call_id_suffix, session.previous_relay) == ("first", "7", "")


def test_offer_names_only_a_tag_that_the_relay_knows():
    def may_name_bob():
        return decode_media_session(session.encode()).may_name_receiver(b"alice", b"bob")

    session, offer, answer = (
        MediaSession(),
        build_message("INVITE", "alice", "bob"),
        build_message("ACK", "bob", "alice"),
    )
    for change in (lambda: None, lambda: session.move_to_relay("second", 1)):
        change()
        for message in (offer, offer, answer):
            assert not may_name_bob()
            session.update_offer_answer_state(message, AUDIO, AUDIO)
        assert may_name_bob()
    session.move_to_relay("third", 2), session.revert_to_previous_relay()
    assert may_name_bob()
    session.select_link(Link(b"bob", is_separate=True))
    assert may_name_bob(), "the link needs a leg of its own"
    session.update_offer_answer_state(offer, AUDIO, AUDIO)
    assert not may_name_bob(), "but only one"


@pytest.mark.parametrize(("group", "number"), [("", 0), ("3", 3), ("three", 0)])
def test_relay_set_number_is_parsed_with_fallback(group, number):
    """A peer node may have written an invalid value."""
    assert session_with(relay_set_number=group).relay_set == number


def test_media_session_round_trip():
    texts = {name: f"{name}ü" for name, empty in state_of(MediaSession()).items() if isinstance(empty, str)}
    tags = {name: name.encode() for name, empty in state_of(MediaSession()).items() if isinstance(empty, bytes)}
    session = session_with(**texts, **tags)
    session.sdp_by_tag = {b"alice": PartySdp(b"as it came", b"as it went"), b"bob": PartySdp()}
    assert state_of(session).keys() == {*texts, *tags, "sdp_by_tag"}
    assert state_of(decode_media_session(session.encode())) == state_of(session)


@pytest.mark.parametrize("size", [1, *range(MAX_UNCOMPRESSED_BYTES - 20, MAX_UNCOMPRESSED_BYTES), 60_000])
@pytest.mark.parametrize("is_compressible", [True, False])
def test_sessions_are_exchanged_with_released_versions_in_zlib_format(size, is_compressible):
    sdp = b"x" * size if is_compressible else Random(size).randbytes(min(size, 20_000))
    pairs = [(b"side", b"a"), (b"received", sdp)]
    session = decode_media_session(zlib.compress(encode_pairs(pairs), 1))
    assert (session.sdp_from(b"a"), session.relay_knows(b"a")) == (sdp, True)
    assert decode_pairs(zlib.decompress(session.encode())) == pairs


def test_compressed_session_does_not_refer_to_the_previous_one():
    sdp = Random(1).randbytes(MAX_UNCOMPRESSED_BYTES // 2)
    session = session_with(sdp_by_tag={b"a": PartySdp(sdp, sdp), b"b": PartySdp(sdp, sdp)})
    for encoded in (session.encode(), session.encode()):
        assert len(sdp) < len(encoded) < 2 * len(sdp)
        assert state_of(decode_media_session(encoded)) == state_of(session)


def test_unreadable_media_session_data_is_ignored():
    unreadable = encode_pairs([(b"\xff", b"1"), (b"group", b"\xff"), (b"engine", b"first")])
    for data in (b"not packed", zlib.compress(unreadable[:-1])):
        assert state_of(decode_media_session(data)) == state_of(MediaSession())
    media_session = decode_media_session(zlib.compress(unreadable))
    assert (media_session.relay_name, media_session.relay_set) == ("first", 0)
