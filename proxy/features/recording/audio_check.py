"""Finds out from the relay's packet counts whether it sends the recorder the audio of each party.

The counts are cumulative, and a verdict depends only on two readings, however far apart they are.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum
from typing import Any, Final, NamedTuple

from proxy.features.media.relays import NgResponse, is_unknown_session

# Fewer packets between two checks may be RTCP.
_MIN_AUDIBLE_PACKETS: Final = 5
# The relay need not copy DTMF events and comfort noise, and does not count them separately. Their packets are at most
# this large, with header extensions and an SRTP tag. Those of G.729 are as small, so their copies cannot be demanded.
_MAX_NON_SPEECH_PACKET_BYTES: Final = 64
_MIN_SENT_SHARE: Final = 0.85  # of the usual; packets in transit and a short sample of the usual explain that much


class Verdict(Enum):
    """The result of comparing the relay's packet counts with those of the previous check."""

    SENT = 1  # it has sent the speech of each party, if there was any
    UNDECIDED = 2  # a later check tells
    UNKNOWN = 3  # it has not responded
    NOT_SENT = 4  # an audible stream is not among those that the recorder takes, or has stopped between the checks
    BROKEN = 5  # a subscription does not work
    SESSION_LOST = 6  # it has lost the session, and so the counts


class StreamCounts(NamedTuple):
    """The RTP packets of one subscription since it was made, and those of its party since the session was."""

    received: int = 0
    sent: int | None = 0  # None with rtpengine 10.5, which does not count them
    has_destination: bool = False
    received_elsewhere: int = 0  # in the party's other audio streams, which the subscription does not copy
    received_bytes: int = 0  # in `received`


def read_counts(response: Any, tag: bytes) -> StreamCounts | None:
    """Return the counts of the subscription `tag` in a response to `query`; None if it is subscribed to no audio."""
    try:
        leg = response[b"tags"][tag]
        source = response[b"tags"][leg[b"subscriptions"][0][b"tag"]]
        own_media = next(media for media in leg[b"medias"] if media[b"type"] == b"audio")
        copied, *others = (media[b"streams"][0][b"stats"] for media in source[b"medias"] if media[b"type"] == b"audio")
        stream = own_media[b"streams"][0]
        endpoint = stream.get(b"endpoint") or {}
        has_address = bool(endpoint.get(b"port")) and endpoint[b"address"] not in (b"0.0.0.0", b"::")
        sent = int(stream[b"stats_out"][b"packets"]) if b"stats_out" in stream else None
        # rtpengine 10.5 sends without the flag too, and never sets it on a subscription that was made during a hold.
        may_send = sent is None or b"send" in own_media[b"flags"]
        return StreamCounts(
            int(copied[b"packets"]),
            sent,
            has_address and may_send,
            sum(int(each[b"packets"]) for each in others),
            int(copied.get(b"bytes", 0)),
        )
    except (AttributeError, LookupError, StopIteration, TypeError, ValueError):
        return None


class AudioCheck:
    """Compares each pair of responses to `query` with the previous one."""

    def __init__(self, tags: Sequence[bytes], is_new: bool) -> None:
        """Check the subscriptions with these tags. If another worker has made them, their totals are judged first."""
        self.tags = tags
        self._previous: Sequence[StreamCounts] | None = None if is_new else [StreamCounts() for _ in tags]
        self._usual_yields: dict[int, tuple[float, float]] = {}  # by stream, from the last check that found no fault
        self.sent_share = 0.0  # after `NOT_SENT`: the part of the audio since the previous check that was still sent

    def judge(
        self,
        responses: Sequence[NgResponse | None],
        senders: Sequence[bool],
        unsent_streams: bytes,
        is_moving: bool,
        is_rare: bool = False,
    ) -> Verdict:
        """Return the verdict on the time since the previous responses.

        Args:
            responses: One for each subscription, with None for a timeout.
            senders: For each party, whether the SDPs let it send.
            unsent_streams: The indexes of the streams that the recorder does not take.
            is_moving: The parties are being moved, so a quiet one may be talking to another session.
            is_rare: The previous responses are so old that it matters whether a stream has stopped halfway.
        """
        self.sent_share = 0.0
        if None in responses:
            return Verdict.UNKNOWN
        if any(map(is_unknown_session, filter(None, responses))):
            return Verdict.SESSION_LOST
        counts = [each for each in map(read_counts, responses, self.tags) if each is not None]
        if len(counts) < len(self.tags):
            return Verdict.BROKEN
        previous, self._previous = self._previous, counts
        if previous is None:
            return Verdict.UNDECIDED
        if any(
            now.received_elsewhere - before.received_elsewhere >= _MIN_AUDIBLE_PACKETS
            for now, before in zip(counts, previous, strict=True)
        ):
            return Verdict.NOT_SENT
        if all(senders) and not any(each.received for each in counts):
            return Verdict.UNDECIDED  # the parties' audio may be bypassing the relay
        received = [now.received - before.received for now, before in zip(counts, previous, strict=True)]
        audible = [index for index, count in enumerate(received) if senders[index] and count >= _MIN_AUDIBLE_PACKETS]
        missing = [index for index in audible if not _has_sent(counts[index], previous[index])]
        if missing:
            return Verdict.NOT_SENT if all(index in unsent_streams for index in missing) else Verdict.BROKEN
        yields = {index: _measure_yield(counts[index], previous[index]) for index in audible}
        if is_rare and (share := self._find_sent_share(yields)) < _MIN_SENT_SHARE:
            self.sent_share = share
            return Verdict.NOT_SENT
        self._usual_yields |= yields
        return Verdict.UNDECIDED if is_moving and len(audible) < sum(senders) else Verdict.SENT

    def _find_sent_share(self, yields: dict[int, tuple[float, float]]) -> float:
        """Return the lowest yield of a stream, relative to its usual one.

        DTMF events lower the yield per packet, and a higher bit rate that per byte. Only a stop lowers both.
        """
        shares = [
            max(now / usual for now, usual in zip(current, self._usual_yields[index], strict=True))
            for index, current in yields.items()
            if all(current) and all(self._usual_yields.get(index, (0,)))
        ]
        return min(shares, default=1.0)


def _measure_yield(counts: StreamCounts, previous: StreamCounts) -> tuple[float, float]:
    """Return the sent packets per received packet and per received byte; zeros if the counts do not show them."""
    packets, size = counts.received - previous.received, counts.received_bytes - previous.received_bytes
    if counts.sent is None or previous.sent is None or size <= packets * _MAX_NON_SPEECH_PACKET_BYTES:
        return 0.0, 0.0
    return (counts.sent - previous.sent) / packets, (counts.sent - previous.sent) / size


def _has_sent(counts: StreamCounts, previous: StreamCounts) -> bool:
    """Return False if a subscription has no destination, or has sent nothing although its party has spoken."""
    mean_bytes = (counts.received_bytes - previous.received_bytes) / (counts.received - previous.received)
    has_missed_speech = (
        mean_bytes > _MAX_NON_SPEECH_PACKET_BYTES and counts.sent is not None and counts.sent == previous.sent
    )
    return counts.has_destination and not has_missed_speech
