"""rtpengine's commands that copy each party's audio to a recorder."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final, NamedTuple

from proxy.core.async_operations import AsyncOperation
from proxy.features.media.bencode import BencodeValue
from proxy.features.media.quality import SUBSCRIPTION_TAG_PREFIX
from proxy.features.media.relays import MediaRelayClient, NgResponse, is_unknown_session

_Command = dict[str, BencodeValue]
# The tags are reused, because rtpengine before 14.1 frees a subscription's ports only with the session.
_TAGS: Final = (SUBSCRIPTION_TAG_PREFIX + b"1", SUBSCRIPTION_TAG_PREFIX + b"2")
_REQUEST_OPTIONS: Final[_Command] = {
    "ICE": "remove",
    "DTLS": "off",
    "rtcp-mux": ["demux"],
    "codec": {"strip": ["all"], "transcode": ["PCMA", "PCMU"]},
}
_PLAIN: Final[_Command] = {"transport-protocol": "RTP/AVP", "SDES": ["off"]}
_ENCRYPTED: Final[_Command] = {"transport-protocol": "RTP/SAVP", "SDES": ["pad"]}
# Without `asymmetric`, any socket that sends a packet to the subscription's port would get the audio.
_ANSWER_FLAGS: Final = ["allow-transcoding", "asymmetric"]


class Subscriptions(NamedTuple):
    """The two subscriptions in one session of a media relay."""

    client: MediaRelayClient
    relay_name: bytes
    call_id: bytes

    async def request(self, source_tags: Sequence[bytes], is_encrypted: bool) -> list[bytes] | None:
        """Subscribe to the parties with these tags, and return the relay's offers; None if it has made none."""
        options = _REQUEST_OPTIONS | (_ENCRYPTED if is_encrypted else _PLAIN)
        responses = await self._send("subscribe request", [options | {"from-tag": tag} for tag in source_tags])
        offers = [each[b"sdp"] for each in responses if each and each.get(b"sdp")]
        return offers if len(offers) == len(_TAGS) else None

    async def answer(self, answers: Sequence[bytes]) -> bool:
        """Start the audio towards the addresses in these SDPs. Return False unless the relay has confirmed that."""
        responses = await self._send("subscribe answer", [{"sdp": sdp, "flags": _ANSWER_FLAGS} for sdp in answers])
        return all(each and each.get(b"result") == b"ok" for each in responses)

    async def end(self) -> bool:
        """Stop the audio. Return False unless the relay has confirmed that.

        An `inactive` answer would not do, because rtpengine 10.5 keeps sending.
        """
        responses = await self.end_without_waiting()
        return all(each and (each.get(b"result") == b"ok" or is_unknown_session(each)) for each in responses)

    def end_without_waiting(self) -> AsyncOperation:
        """Stop the audio of a session that is being deleted, which a relay may delay by many seconds."""
        return self._send("unsubscribe", [{}, {}])

    def _send(self, name: str, commands: Sequence[_Command]) -> AsyncOperation:
        """Send one command per subscription. The result is the list of responses, with None for each timeout."""
        operation, responses = AsyncOperation(), dict[bytes, NgResponse | None]()

        def on_response(tag: bytes, response: NgResponse | None) -> None:
            responses[tag] = response
            if len(responses) == len(_TAGS):
                operation.finish([responses[each] for each in _TAGS])

        relay_name, may_be_gone = self.relay_name.decode("utf-8", "replace"), name == "unsubscribe"
        for tag, fields in zip(_TAGS, commands, strict=True):
            command: _Command = {"command": name, "call-id": self.call_id, "to-tag": tag, **fields}
            self.client.send_command(relay_name, command, partial(on_response, tag), may_be_gone)
        return operation
