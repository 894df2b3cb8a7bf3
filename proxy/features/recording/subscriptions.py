"""rtpengine's commands that copy each party's audio to a recorder.

A subscription that has sent audio is never requested again. rtpengine would restart the SRTP rollover counter under the
same key, and from version 13.5 on it would add a second stream after a pause. So each new subscription has a new tag,
and with that new ports and a new key.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple

from proxy.core.async_operations import AsyncOperation
from proxy.dialog.feature_state.recording import RecordingState
from proxy.features.media.bencode import BencodeValue
from proxy.features.media.quality import SUBSCRIPTION_TAG_PREFIX
from proxy.features.media.relays import MediaRelayClient, NgResponse, is_unknown_session
from proxy.features.recording import sdp
from proxy.features.recording.network import find_family

_Command = dict[str, BencodeValue]
STREAM_INDEXES: Final = (0, 1)
_TRANSPORT_OPTIONS: Final[_Command] = {"ICE": "remove", "DTLS": "off", "rtcp-mux": ["demux"]}
_CODEC_OPTIONS: Final[_Command] = {"codec": {"strip": ["all"], "transcode": ["PCMA", "PCMU"]}}
# Without `asymmetric`, any socket that sends a packet to the subscription's port would get the audio.
_ANSWER_FLAGS: Final = ["allow-transcoding", "asymmetric"]


class StreamRequest(NamedTuple):
    """The parameters of the subscription to one party's audio."""

    source_tag: bytes
    source_sdp: bytes
    unused_suites: list[bytes]  # the crypto suites that the party has offered in vain
    network: str  # the relay's interface; empty for its default
    family: str  # "IP4" or "IP6"
    suite: bytes  # the crypto suite towards the recorder; empty for plain RTP

    @property
    def identity(self) -> bytes:
        """The properties that cannot change without a new subscription.

        That includes the party's key if the recording is encrypted. With a new key, a party may restart its sequence
        numbers, and the recorder would then take its packets for replays.
        """
        keys = sdp.list_keys([self.source_sdp], self.unused_suites) if self.suite else set()
        return b" ".join([f"{self.network} {self.family}".encode(), self.suite, *sorted(keys)])


class Subscriptions:
    """The two subscriptions that the state of a recording names."""

    def __init__(self, client: MediaRelayClient, state: RecordingState) -> None:
        self._client = client
        self._call_id = state.relay_call_id
        self.relay_name = state.relay_name.decode("utf-8", "replace")
        suffix = b" %d" % state.subscription_id if state.subscription_id else b""
        self.tags = [b"%b%d%b" % (SUBSCRIPTION_TAG_PREFIX, index + 1, suffix) for index in STREAM_INDEXES]

    async def request(self, streams: Sequence[StreamRequest], publishes_first: bool) -> list[bytes]:
        """Make the subscriptions, which send nothing yet. Return the relay's offers; empty if one is missing.

        `publishes_first` is for rtpengine 12.5, where a leg keeps the address family of its first command. Later
        versions would add a second stream to such a leg.
        """
        offers = []
        for index, stream in enumerate(streams):
            if publishes_first and not await self._publish(index, stream._replace(suite=b""), stream.source_sdp):
                return []
            offer = await self._subscribe(index, stream)
            if offer and (stream.suite or find_family(sdp.find_address(offer)) != stream.family):
                offer = await self._publish(index, stream, offer)
            if not offer:
                return []
            offers.append(offer)
        return offers

    async def keep_decrypting(self, streams: Sequence[StreamRequest]) -> bool:
        """Make subscriptions that never get an answer, and so send nothing. Return False if the relay has made none.

        They make the relay decrypt the parties' SRTP, and so keep its rollover counters right for a later recording.
        """
        self.tags = [b"%b%d idle %b" % (SUBSCRIPTION_TAG_PREFIX, i + 1, x.source_tag) for i, x in enumerate(streams)]
        return all([await self._subscribe(index, stream, ["asymmetric"]) for index, stream in enumerate(streams)])

    async def _subscribe(self, index: int, stream: StreamRequest, flags: Sequence[str] = ()) -> bytes:
        """Subscribe to a party with plain RTP, because an SRTP subscription would get the party's own key."""
        # Up to 13.5, this command makes the relay read the party's SDP again and switch to its first crypto suite.
        excluded = [b"no-" + suite for suite in stream.unused_suites]
        command: _Command = {**_CODEC_OPTIONS, "from-tag": stream.source_tag, "address-family": stream.family}
        command["transport-protocol"], command["SDES"] = "RTP/AVP", [b"off", *excluded]
        if flags:
            command["flags"] = [*flags]
        return await self._ask_for_sdp("subscribe request", index, stream, command)

    async def _publish(self, index: int, stream: StreamRequest, offer: bytes) -> bytes:
        """Give a subscription its address family and a new key, and return its new SDP.

        No other command does either in all versions: `subscribe request` ignores the family before 13.5.
        """
        placeholder = sdp.build_placeholder(offer, stream.family, stream.suite)
        command: _Command = {"from-tag": self.tags[index], "sdp": placeholder, "SDES": ["pad"], "flags": ["asymmetric"]}
        return await self._ask_for_sdp("publish", index, stream, command)

    async def _ask_for_sdp(self, name: str, index: int, stream: StreamRequest, command: _Command) -> bytes:
        command = command | _TRANSPORT_OPTIONS
        if stream.network:
            command["interface"] = stream.network
        (response,) = await self._send(name, {index: command})
        text: bytes = b"" if response is None else response.get(b"sdp", b"")
        return text if sdp.find_address(text) else b""

    async def answer(self, answers: Mapping[int, bytes]) -> bool | None:
        """Start the audio towards the addresses in these SDPs, which are given by the index of their stream.

        This may be repeated, and must be after each SDP exchange of the call, so that the recorder keeps its codec.

        Returns:
            True if the relay has confirmed that, and False if it has rejected an SDP. None if it has not responded,
            or has lost the session.
        """
        commands: dict[int, _Command] = {}
        for index, text in answers.items():
            # Without `offer`, the relay ignores a codec that was not in the previous answer.
            codec: _Command = {"offer": [sdp.find_first_codec(text)]}
            commands[index] = {"sdp": text, "flags": _ANSWER_FLAGS, "codec": codec}
        responses = await self._send("subscribe answer", commands)
        if any(each is None or _is_gone(each) for each in responses):
            return None
        return all(each.get(b"result") == b"ok" for each in responses)

    async def end(self, may_be_elsewhere: bool) -> bool:
        """Stop the audio. Return False unless the relay has confirmed that.

        With `may_be_elsewhere`, another relay may have the session, so "unknown call" is no confirmation.
        An `inactive` answer would not do, because rtpengine 10.5 keeps sending.
        """
        responses = await self.end_without_waiting()
        if may_be_elsewhere and any(map(is_unknown_session, filter(None, responses))):
            return False
        return all(each and (each.get(b"result") == b"ok" or _is_gone(each)) for each in responses)

    def end_without_waiting(self) -> AsyncOperation:
        """Stop the audio of a session that is being deleted, which a relay may delay by many seconds."""
        return self._send("unsubscribe", {index: {} for index in STREAM_INDEXES})

    def query(self) -> AsyncOperation:
        """Ask for the packet counts of each subscription and its party.

        A query without a tag would also list every ended subscription, and outgrow a datagram.
        """
        return self._send("query", {index: {"from-tag": self.tags[index]} for index in STREAM_INDEXES})

    def _send(self, name: str, commands: Mapping[int, _Command]) -> AsyncOperation:
        """Send commands by stream index. The result is the list of their responses, with None for each timeout."""
        operation, responses = AsyncOperation(), dict[int, NgResponse | None]()

        def on_response(index: int, response: NgResponse | None) -> None:
            responses[index] = response
            if len(responses) == len(commands):
                operation.finish([responses[each] for each in commands])

        may_be_gone = name in ("unsubscribe", "query")
        for index, fields in commands.items():
            command: _Command = {"command": name, "call-id": self._call_id, **fields}
            if name not in ("publish", "query"):
                command["to-tag"] = self.tags[index]
            self._client.send_command(self.relay_name, command, partial(on_response, index), may_be_gone)
        return operation


def _is_gone(response: NgResponse) -> bool:
    """Return True if the relay has lost the session, or has removed the subscription, as version 26 does at its end."""
    return is_unknown_session(response) or response.get(b"error-reason") == b"To-tag not found"
