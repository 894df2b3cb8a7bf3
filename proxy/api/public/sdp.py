"""The SDP of a request or response, for reading and editing."""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache

from proxy.api.public.values import decode_text, encode_text
from proxy.sip.message import Message
from proxy.sip.sdp import MediaStream, copy_message_with_sdp, extract_sdp, parse_sdp
from proxy.sip.sdp_editing import NON_CODEC_PAYLOAD_FORMATS, disable_media_streams, filter_codecs

_parse_sdp_cached = lru_cache(1)(parse_sdp)  # a policy often reads several properties of one SDP


class Sdp:
    """The session description in a message's body, which may be multipart.

    The object is false if the message has no SDP; its lists are then empty. Changes apply to the
    forwarded message, and leave other parts of a multipart body as they are.

    Example:
        request.sdp.disable_media("video")
        if not request.sdp.keep_codecs("PCMA", "PCMU"):
            request.reply(488)
    """

    __slots__ = ("_body_setter", "_message_getter")

    def __init__(self, get_message: Callable[[], Message], replace_body: Callable[[bytes], None] | None) -> None:
        self._message_getter = get_message
        self._body_setter = replace_body

    @property
    def text(self) -> str:
        """The SDP, with CRLF line endings; "" if there is none. Assign to it to edit the SDP.

        Assignment raises ValueError if the message has no SDP; use `replace_body` to add one.
        """
        return decode_text(self._sdp_bytes())

    @text.setter
    def text(self, text: str) -> None:
        data, old_sdp = encode_text(text), self._sdp_bytes()
        if data == old_sdp:
            return
        if self._body_setter is None:
            raise TypeError("this response is read-only: change responses in an on_reply handler")
        if not old_sdp:
            raise ValueError("the message has no SDP to edit: add one with replace_body()")
        self._body_setter(copy_message_with_sdp(self._message_getter(), data).body)

    @property
    def streams(self) -> list[MediaStream]:
        """A copy of each media section: its kind, port, protocol, codecs, address and direction."""
        return parse_sdp(self._sdp_bytes()).streams

    @property
    def codecs(self) -> list[str]:
        """The codec names of all streams in upper case and in order, such as ["PCMA", "OPUS"]."""
        return _parse_sdp_cached(self._sdp_bytes()).codecs

    @property
    def addresses(self) -> list[str]:
        """The distinct connection addresses (c=) of the active streams."""
        return _parse_sdp_cached(self._sdp_bytes()).addresses

    @property
    def has_video(self) -> bool:
        """True if there is an active video stream."""
        return _parse_sdp_cached(self._sdp_bytes()).has_video

    @property
    def is_hold(self) -> bool:
        """True if all audio streams are on hold (RFC 3264 §8.4)."""
        return _parse_sdp_cached(self._sdp_bytes()).is_hold

    def keep_codecs(self, *names: str, media: str = "audio") -> bool:
        """Remove all other codecs. DTMF events and comfort noise stay.

        Args:
            names: The codec names, in any case. "G729" includes spellings such as "G729a".
            media: The type of the streams to filter.

        Returns:
            False if a stream would be left without a codec; the SDP is then unchanged. True
            otherwise, also if there is no SDP.

        Example:
            if not request.sdp.keep_codecs("PCMA", "PCMU"):
                request.reply(488)
        """
        kept_codecs = NON_CODEC_PAYLOAD_FORMATS | _normalize_codec_names(names)
        return self._apply_filtered_sdp(filter_codecs(self.text, media, kept_codecs.__contains__))

    def remove_codecs(self, *names: str) -> bool:
        """Remove codecs from all streams, together with their rtpmap, fmtp and rtcp-fb lines.

        Args:
            names: The codec names, in any case. "G729" includes spellings such as "G729a".

        Returns:
            False if a stream would be left without a codec; the SDP is then unchanged.

        Example:
            request.sdp.remove_codecs("G729", "GSM")
        """
        unwanted = _normalize_codec_names(names)
        return self._apply_filtered_sdp(filter_codecs(self.text, "", lambda name: name not in unwanted))

    def disable_media(self, media: str) -> None:
        """Reject all streams of a type, such as "video", by setting their port to 0.

        Example:
            request.sdp.disable_media("video")
        """
        self.text = disable_media_streams(self.text, media)

    def __bool__(self) -> bool:
        return bool(self._sdp_bytes())

    def __str__(self) -> str:
        return self.text

    def _sdp_bytes(self) -> bytes:
        return extract_sdp(self._message_getter())

    def _apply_filtered_sdp(self, filtered: str | None) -> bool:
        if filtered is not None:
            self.text = filtered
        return filtered is not None


def _normalize_codec_names(names: tuple[str, ...]) -> frozenset[str]:
    if not all(isinstance(name, str) for name in names):
        raise TypeError('pass each codec name as its own str argument, as in ("PCMA", "PCMU")')
    codecs = frozenset(name.upper() for name in names)
    # The annexes share one payload format (RFC 3551 §4.5.6), but some phones name them in rtpmap.
    return codecs | {"G729A", "G729B", "G729AB"} if "G729" in codecs else codecs
