# cython: embedsignature=True, embedsignature.format=clinic
"""`sipherd.SavedChanges`: a checkpoint of a request's Request-URI, headers and body, which the
policy can restore later.
"""

from __future__ import annotations

import cython

from proxy.core.forwarding import ForwardingState
from proxy.core.header_changes import HeaderChanges, header_name_key
from proxy.registrar.lookup import Target
from proxy.sip.header_ids import AUTHORIZATION, CALL_ID, CSEQ, FROM, PROXY_AUTHORIZATION, ROUTE, TO, header_id
from proxy.sip.message import Message

# The server's own edits, such as the removal of our credentials, are never undone.
_NEVER_RESTORED_HEADERS = frozenset({AUTHORIZATION, CALL_ID, CSEQ, PROXY_AUTHORIZATION, ROUTE})


@cython.no_gc
@cython.cclass
class SavedChanges:
    """The Request-URI, headers and body of a request at one moment, from `save_changes`.

    Example:
        saved = request.save_changes()
        request.headers["X-Customer"] = "4711"
        if not (await request.relay_to("north")).ok:
            request.restore_changes(saved)
            await request.relay_to("south")
    """

    __slots__ = (
        "_added_header_lines",
        "_header_edits",
        "_message_with_body_set_by_policy",
        "_received_message",
        "_request_uri",
    )

    def __init__(self) -> None:
        self._received_message: Message
        self._message_with_body_set_by_policy: Message  # the message with the body that the policy has set
        self._request_uri: bytes
        self._added_header_lines: list[bytes]
        self._header_edits: tuple[tuple[int, bytes | None], ...]
        raise TypeError("saved changes come from request.save_changes()")


def checkpoint_request_changes(forwarding_state: ForwardingState, received_request: Message) -> SavedChanges:
    """Return a checkpoint of the policy's changes to a request, for `roll_back_request_changes`.

    `forwarding_state` holds the changes. `received_request` is the request as it arrived.
    """
    changes = forwarding_state.pending_header_changes
    saved = SavedChanges.__new__(SavedChanges)
    saved._received_message = received_request
    saved._message_with_body_set_by_policy = forwarding_state.message
    saved._request_uri = forwarding_state.request_uri
    saved._added_header_lines = [] if changes is None else list(changes.lines_to_insert)
    saved._header_edits = () if changes is None else changes.line_edits
    return saved


def roll_back_request_changes(
    forwarding_state: ForwardingState, received_request: Message, checkpoint: SavedChanges, target: Target | None
) -> bytes:
    """Undo the policy's header and body changes since `checkpoint`.

    Return the Request-URI as it was at the checkpoint.

    Args:
        forwarding_state: The request's forwarding state, which holds the policy's changes.
        received_request: The request as it arrived. ValueError is raised if `checkpoint` is from
            another request.
        checkpoint: The result of `checkpoint_request_changes`.
        target: If given, this one target keeps the undone header changes. From, To and the body are
            then not restored, because they cannot differ between targets.
    """
    if checkpoint._received_message is not received_request:
        raise ValueError("these changes were saved from another request")
    changes = forwarding_state.pending_header_changes
    if changes is not None and (
        changes.lines_to_insert != checkpoint._added_header_lines or changes.line_edits != checkpoint._header_edits
    ):
        if target is not None:
            _copy_header_changes_to_target(changes, checkpoint, target)
        _restore_headers(forwarding_state, changes, checkpoint, target is not None)
    if target is None:
        forwarding_state.message = checkpoint._message_with_body_set_by_policy
    return checkpoint._request_uri


def _restore_headers(
    forwarding_state: ForwardingState, changes: HeaderChanges, saved: SavedChanges, keeps_from_to: bool
) -> None:
    edits = dict(saved._header_edits)
    for index, value in changes.line_edits:
        header = header_id(_header_name(changes.message, index))
        if header in _NEVER_RESTORED_HEADERS or (keeps_from_to and header in (FROM, TO)):
            edits[index] = value
        elif header in (FROM, TO):  # earlier branches still need their responses rewritten
            edits.setdefault(index, changes.message.value(index))
            forwarding_state.cached_route_params_for_caller = None
    changes.lines_to_insert = list(saved._added_header_lines)
    changes.line_edits = tuple(edits.items())


def _copy_header_changes_to_target(changes: HeaderChanges, saved: SavedChanges, target: Target) -> None:
    """Copy the request's header changes since the checkpoint `saved` to one target.

    `changes` holds all of the policy's header changes so far. From and To are not copied.
    """
    earlier = HeaderChanges(changes.message)
    earlier.lines_to_insert, earlier.line_edits = list(saved._added_header_lines), saved._header_edits
    names = [line.partition(b":")[0] for line in sorted(changes.lines_to_insert + earlier.lines_to_insert)]
    names = [name for name in names if changes.values_after_changes(name) != earlier.values_after_changes(name)]
    names += [_header_name(changes.message, index) for index, _ in {*changes.line_edits} - {*saved._header_edits}]
    for key, name in {header_name_key(item): item for item in names}.items():
        if key not in _NEVER_RESTORED_HEADERS and key not in (FROM, TO):
            remove_target_header(target, name)
            for value in changes.values_after_changes(name):
                target.headers += name + b": " + value + b"\r\n"


def remove_target_header(target: Target, name: bytes) -> None:
    """Remove a header, whether received or added, from the request for one target."""
    key = header_name_key(name)
    kept_lines = b""
    for line in target.headers.splitlines(True):
        if header_name_key(line.partition(b":")[0]) != key:
            kept_lines += line
    target.headers = kept_lines
    removed = target.removed_headers or ()
    if name not in removed:
        target.removed_headers = (*removed, name)


def _header_name(message: Message, index: int) -> bytes:
    _, start, end, _, _ = message.header_line_offsets(index)
    return message.data[start:end].rstrip(b": \t\r\n")
