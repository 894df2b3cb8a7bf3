# cython: embedsignature=True, embedsignature.format=clinic
"""The headers of a message by name, including the changes that the policy has made."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any

import cython

from proxy.api.public.values import Uri, decode_text, encode_text, header_line
from proxy.core.forwarding import ForwardingState
from proxy.core.header_changes import HeaderChanges, header_name_key
from proxy.core.reply import Reply
from proxy.sip.header_ids import header_id
from proxy.sip.headers import split_commas
from proxy.sip.message import Message

if TYPE_CHECKING:  # in place of `@overload`, which a compiled class does not support
    from typing_extensions import TypeVar

    T = TypeVar("T", default=None)

# headers for a message that the policy creates; pairs allow a name to repeat
NewHeaders = Mapping[str, str] | Iterable[tuple[str, str]]
_HEADER_ID_CACHE: dict[str, int] = {}
_MAX_CACHED_HEADER_NAMES = 256
# turns a folded header value into one line
_CONTROL_CHARS_TO_SPACE = bytes.maketrans(bytes([*range(32), 127]), b" " * 33)


@cython.no_gc
@cython.freelist(8)
@cython.cclass
class Headers:
    """The headers of a message, as a mapping from each header name to the value of its first line.

    Names ignore case, and a compact form such as "f" is the same as its full name. Changes apply
    to the forwarded message, and later reads see them. Assignment replaces all lines of a header.
    `del` removes all of them, and does nothing if there are none.

    Raises:
        KeyError: `headers[name]` is read and the header is absent. `get` returns a default.
        ValueError: A new value has a line break or another control character, or the server
            manages the header: Via, Route, Record-Route, From, To, Call-ID, CSeq, Max-Forwards,
            Max-Breadth or Content-Length.
        TypeError: A name or value is not a str, or the message can no longer be changed.

    Example:
        if "scanner" in request.headers.get("User-Agent", ""):
            request.drop()
        request.headers["X-Account"] = request.from_uri.user
        del request.headers["User-Agent"]
    """

    __slots__ = ("_forwarded_request", "_forwarded_response", "_received_message")

    def __init__(self) -> None:
        # exactly one of the three is set
        self._forwarded_request: ForwardingState | None
        self._forwarded_response: Reply | None
        self._received_message: Any
        raise TypeError("headers come from a message, as in request.headers")

    def get(self, name: str, default: T = None) -> str | T:  # type: ignore[assignment]
        """Return the value of a header's first line, or `default` if the header is absent.

        Example:
            agent = request.headers.get("User-Agent", "")
        """
        value = self._first_value(name)
        return default if value is None else value

    def get_all(self, name: str, *, split: bool = False) -> list[str]:
        """Return the values of all lines of a header, in the order of the forwarded message.

        Args:
            name: The header name.
            split: Also split each line at commas outside quotes and angle brackets.

        Example:
            if "100rel" in request.headers.get_all("Supported", split=True):
                request.log("caller supports PRACK")
        """
        values = self._values(encode_text(name))
        if split:
            values = [part for value in values for part in split_commas(value)]
        return [decode_text(value) for value in values]

    def add(self, name: str, value: str | Uri, *, below_added: bool = False) -> None:
        """Add a line above the existing lines of a header.

        Args:
            below_added: Put it below the lines that the policy has added, but above the received ones, as
                `insert_hf()` does.

        Raises:
            ValueError: The server manages this header, or the value has a control character.

        Example:
            request.headers.add("Diversion", f"<{request.uri}>;reason=no-answer")
        """
        if below_added:
            self._writable_changes().add(encode_text(name), encode_text(value))
        else:
            self._writable_changes().add_first(encode_text(name), encode_text(value))

    def append(self, name: str, value: str | Uri) -> None:
        """Add a line below the existing lines of a header.

        Raises:
            ValueError: The server manages this header, or the value has a control character.

        Example:
            request.headers.append("History-Info", f"<{request.uri}>;index=1.1")
        """
        changes, encoded = self._writable_changes(), encode_text(name)
        header_line(name, value)  # an invalid value must not remove the existing lines
        if self._underlying_sip_message().named(encoded):  # otherwise the new line would precede the received ones
            existing = self._values(encoded)
            changes.remove(encoded)
            for item in existing:
                changes.add(encoded, item.translate(_CONTROL_CHARS_TO_SPACE))
        changes.add(encoded, encode_text(value))

    def pop(self, name: str, default: str | None = None) -> str | None:
        """Remove all lines of a header; return the first value, or `default` if there was none.

        Example:
            account = request.headers.pop("X-Account")
        """
        value = self._first_value(name)
        self._writable_changes().remove(encode_text(name))
        return default if value is None else value

    def keys(self) -> list[str]:
        """Return each header's name once, spelled as in its first line.

        Example:
            for name in request.headers.keys():
                if name.lower().startswith("x-"):
                    del request.headers[name]
        """
        names: dict[object, str] = {}
        for name, _ in self.items():
            names.setdefault(header_name_key(encode_text(name)), name)
        return list(names.values())

    def items(self) -> list[tuple[str, str]]:
        """Return the name and value of every header line.

        Example:
            custom = [(name, value) for name, value in request.headers.items() if name[:2] == "X-"]
        """
        message, changes = self._underlying_sip_message(), self._pending_header_changes()
        edits = {} if changes is None else dict(changes.line_edits)
        lines = [] if changes is None else [line.split(b":", 1) for line in changes.lines_to_insert]
        for index in range(message.header_count):
            value = edits.get(index, message.value(index))
            if value is not None:
                _, start, end, _, _ = message.header_line_offsets(index)
                lines.append([message.data[start:end].rstrip(b": \t\r\n"), value])
        return [(decode_text(name), decode_text(value.strip())) for name, value in lines]

    def __getitem__(self, name: str) -> str:
        value = self._first_value(name)
        if value is None:
            raise KeyError(name)
        return value

    def __setitem__(self, name: str, value: str | Uri) -> None:
        self._writable_changes().replace(encode_text(name), encode_text(value))

    def __delitem__(self, name: str) -> None:
        self._writable_changes().remove(encode_text(name))

    def __contains__(self, name: str) -> bool:
        return self._first_value(name) is not None

    def __iter__(self) -> Iterator[str]:
        return iter(self.keys())

    def __len__(self) -> int:
        return len(self.keys())

    def __repr__(self) -> str:
        return f"Headers({self.items()!r})"

    def _underlying_sip_message(self) -> Message:
        if self._forwarded_request is not None:
            return self._forwarded_request.message
        return self._received_message if self._forwarded_response is None else self._forwarded_response.outgoing_message

    def _pending_header_changes(self) -> HeaderChanges | None:
        if self._forwarded_request is not None:
            return self._forwarded_request.pending_header_changes
        return None if self._forwarded_response is None else self._forwarded_response.changes

    def _writable_changes(self) -> HeaderChanges:
        if self._forwarded_request is not None:
            return self._forwarded_request.header_changes()
        if self._forwarded_response is None:
            if self._received_message.status:
                raise TypeError("this response is read-only: change it in an on_reply handler")
            raise TypeError("a snapshot is read-only: change request.headers")
        return self._forwarded_response.changes

    def _first_value(self, name: str) -> str | None:
        changes, header = self._pending_header_changes(), _cached_header_id(name)
        if header and changes is None:
            value = self._underlying_sip_message().header(header)
        else:
            values = self._values(encode_text(name))
            value = values[0] if values else None
        return None if value is None else decode_text(value)

    def _values(self, name: bytes) -> list[bytes]:
        message, changes = self._underlying_sip_message(), self._pending_header_changes()
        if changes is None or not (changes.lines_to_insert or changes.line_edits):
            return message.named(name)
        return changes.values_after_changes(name)


def create_headers_view(
    forwarding_state: ForwardingState | None, reply: Reply | None, received_message: Message | None
) -> Headers:
    """Create the `sipherd.Headers` object for a request being forwarded (`forwarding_state`), a
    response being forwarded (`reply`) or a read-only message (`received_message`).
    """
    view = Headers.__new__(Headers)
    view._forwarded_request = forwarding_state
    view._forwarded_response = reply
    view._received_message = received_message
    return view


def format_header_lines(headers: NewHeaders | None) -> bytes:
    """Format headers for a message that the policy creates; raise ValueError for invalid ones."""
    lines = b""
    if headers is None:
        return lines
    if isinstance(headers, (str, bytes)):
        raise TypeError('headers must be a dict, such as {"Retry-After": "30"}')
    pairs: Any = headers.items() if hasattr(headers, "items") else headers
    for name, value in pairs:
        lines += header_line(name, value)
    return lines


def _cached_header_id(name: str) -> int:
    """Return the numeric ID that the SIP parser uses for a header name, or 0 if the parser does not
    know that header. The result is cached.
    """
    cached_id = _HEADER_ID_CACHE.get(name)
    if cached_id is None:
        cached_id = header_id(encode_text(name))
        if len(_HEADER_ID_CACHE) < _MAX_CACHED_HEADER_NAMES:
            _HEADER_ID_CACHE[name] = cached_id
    return cached_id
