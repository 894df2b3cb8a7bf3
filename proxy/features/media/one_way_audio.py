"""Tells one-way audio from hold and silence suppression, by rtpengine's statistics for an ended call."""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Any, Final

from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.optional_fields import MEDIA_NODE_FIELD, ROUTED_TWICE_FIELD
from proxy.dialog.view import DialogView
from proxy.features.media.quality import MIN_AUDIO_GAP_S, CallQualityStatsDict, decode_quality_stats, find_relay_parties
from proxy.features.media.relays import NgResponse
from proxy.features.media.session import decode_media_session

# comfort noise (RFC 3389), Opus DTX, and the codecs in which silence suppression is on by default
_SILENCE_SUPPRESSION: Final = re.compile(
    rb"(?ims)^m=audio \d+ [^\n]* 13\b| CN/|usedtx=1|silenceSupp:on|\A(?!.*annexb=no).*^m=audio \d+ \S+ 18\b| AMR"
)
_MIN_STEADY_PACKETS_PER_S: Final = 25  # a ptime of 40 ms
_CLOCK_TOLERANCE_S: Final = 2


def announces_silence_suppression(sdp: bytes) -> bool:
    """Return True if the sender of an SDP may send no RTP while it does not talk."""
    return _SILENCE_SUPPRESSION.search(sdp) is not None


def drop_unproven_silence(call: Dialog, stats: CallQualityStatsDict, is_final: bool) -> CallQualityStatsDict:
    """Return a session's statistics without the parties whose lack of packets proves nothing.

    A call that has moved may have lost the counts of its other sessions. So only its final session can show that a
    party was silent, and only if it has carried the call for as long as any other gap in the audio must last. If two
    nodes have each anchored the call, the parties may have used the other session.
    """
    if is_final and not _has_just_moved(call) and not _may_use_session_of_peer(call):
        return stats
    return {name: sent for name, sent in stats.items() if sent["packets"]}


def _may_use_session_of_peer(call: Dialog) -> bool:
    """Return True if another node has anchored a call too, or may have moved it and not replicated that yet."""
    store = call.store
    if call.get(ROUTED_TWICE_FIELD):
        return True
    if call.get(MEDIA_NODE_FIELD) == store.rules.node_id:
        return False
    return store.may_lack_peer_changes() and not store.may_trust_silence(call.sharing_tag, call.created_ms)


def _has_just_moved(call: DialogView) -> bool:
    """Return True if an answered call has ended during a move, or shortly after one."""
    if call.answered_ms and decode_media_session(call.media_relay_state).previous_relay:
        return True
    since_ms = max(call.answered_ms, call.ended_ms - MIN_AUDIO_GAP_S * 1_000)
    return any(move["time"] * 1_000 > since_ms for move in decode_quality_stats(call.media_stats).get("moves", ()))


def diagnose_audio(call: DialogView, response: NgResponse, stats: CallQualityStatsDict) -> CallQualityStatsDict:
    """Return the entries `silent`, `on_hold` and `stopped` for the `media` of an answered call's CDR.

    `response` is the relay's response to `delete`, and `stats` has the statistics of both parties.
    """
    findings: CallQualityStatsDict = {}
    if silent := sorted(name for name, sent in stats.items() if not sent["packets"]):
        findings["silent"] = silent
    with suppress(AttributeError, LookupError, TypeError, ValueError):  # a malformed response proves nothing
        parties = find_relay_parties(response, call.caller.tag)
        if any(_is_on_hold(_audio_of(party)) for party in parties.values()):
            findings["on_hold"] = True
        elif not silent and not call.has_bridge_state():  # the other call may have carried the audio
            for name, party in parties.items():
                if (seconds := _find_stop(call, response, party, stats[name])) is not None:
                    findings["stopped"] = {name: seconds}
    return findings


def _audio_of(party: Any) -> Any:
    audio = [media for media in party[b"medias"] if media[b"type"] == b"audio"]
    return audio[0]


def _is_on_hold(audio: Any) -> bool:
    """Return True unless a party's last SDP had audio in both directions (RFC 3264 §8.4)."""
    address = audio[b"streams"][0].get(b"advertised endpoint", {}).get(b"address")
    has_address = address not in (b"0.0.0.0", b"::") or b"ICE" in audio[b"flags"]
    return not (has_address and b"send" in audio[b"flags"] and b"recv" in audio[b"flags"])


def _find_stop(call: DialogView, response: Any, party: Any, sent: CallQualityStatsDict) -> int | None:
    """Return the seconds from the answer until a party's audio failed; None if it did not, or may only have paused."""
    if "idle_seconds" not in sent:
        return None
    rtp, *rtcp = _audio_of(party)[b"streams"]
    stopped_at, idle_s = int(rtp[b"last packet"]), int(sent["idle_seconds"])
    start, answer, end = (ms // 1_000 for ms in (call.created_ms, call.answered_ms, call.ended_ms))
    clocks_agree = start - _CLOCK_TOLERANCE_S <= response[b"created"] <= answer + _CLOCK_TOLERANCE_S
    seconds = max(0, (stopped_at if clocks_agree else end - idle_s) - answer)
    if answer + seconds + MIN_AUDIO_GAP_S > end + 1:  # the other party went on sending after the call
        return None
    if rtcp and rtcp[0][b"stats"][b"packets"]:  # RTCP continues during silence (RFC 3550 §6)
        return seconds if rtcp[0][b"last packet"] <= stopped_at + idle_s - MIN_AUDIO_GAP_S else None
    # rtpengine resets the time of the last packet at each offer and answer.
    is_exact = stopped_at > response[b"last signal"]
    has_paused_before = is_exact and rtp[b"stats"][b"packets"] < _MIN_STEADY_PACKETS_PER_S * (
        stopped_at - max(response[b"created"], stopped_at - seconds) - _CLOCK_TOLERANCE_S
    )
    sdp = decode_media_session(call.media_relay_state).sdp_from(party[b"tag"])
    return None if has_paused_before or announces_silence_suppression(sdp) else seconds
