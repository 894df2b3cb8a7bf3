"""From and To tags in the B2BUA mode of topology hiding: each party sees a tag that this server
generates in place of the other party's.

    B2B.kD0x…      "B2B." and a token that encrypts the party, its dialog ID and its real tag

The tag identifies the destination party, so the Contact needs only the server's address. Each
party's first CSeq becomes 1 on the other leg.
"""

from __future__ import annotations

import re
from functools import partial
from operator import add

import cython

from proxy.core.signing.encryption import decrypt_token, encrypt_identifier, put_in_bounded_cache
from proxy.core.signing.signer import BranchAndRouteSigner
from proxy.dialog.feature_state.topology_hiding import (
    DIRECTION_TO_CALLEE,
    DIRECTION_TO_CALLER,
    TopologyHidingState,
    read_hiding_state,
)
from proxy.dialog.view import Party
from proxy.errors import BadMessage
from proxy.features.topology_hiding.call_ids import external_call_id, has_released_cipher, internal_call_id
from proxy.features.topology_hiding.external_headers import HeaderLineChanges, rewrite_message
from proxy.limits.bounds import MAX_FROM_TO_TAG_BYTES
from proxy.sip.header_ids import CALL_ID, CSEQ, FROM, REPLACES, TO
from proxy.sip.message import Message, parse
from proxy.sip.references import (
    DIALOG_TAG_PARAM_PATTERN,
    METHODS_REFERRING_TO_OWN_REQUEST,
    renumber_cseq_in_rack_and_event,
    split_replaces_value,
)

if not cython.compiled:
    from proxy.sip.grammar import contains_text, slice_bytes

B2BUA_CALL_ID_PREFIX = b"B2B"  # as in OpenSIPS' b2b modules
_B2BUA_TAG_PREFIX = B2BUA_CALL_ID_PREFIX + b"."
_TAG_ENCRYPTION_CONTEXT = b"a tag"  # encryption context; differs from any Call-ID
FLAG_TRANSLATE_CALL_ID = b"c"  # translation flag: the Call-ID is replaced
FLAG_TRANSLATE_TAGS = b"t"  # translation flag: the other party's tag is replaced
_TAG_PARAM_PATTERN = re.compile(rb"(?i)(;\s*tag\s*=\s*)[^;\s]*")
# the receiver's own tag in Replaces, Join or Target-Dialog
_PARAM_NAMES_FOR_RECIPIENT_OWN_TAG = (b"to", b"local")


class DecodedB2buaTag:
    """The decrypted content of a From or To tag that B2BUA mode has generated: which party it
    stands for, the dialog ID and that party's original tag.
    """

    def __init__(self, party: bytes, dialog_id: bytes, tag: bytes) -> None:
        self.party = party
        self.dialog_id = dialog_id
        self.tag = tag


def decode_b2bua_tag(signer: BranchAndRouteSigner, tag: bytes) -> DecodedB2buaTag | None:
    """Decrypt a B2BUA tag; return None if this server did not generate it."""
    if not tag.startswith(_B2BUA_TAG_PREFIX):
        return None
    texts = decrypt_token(signer, _TAG_ENCRYPTION_CONTEXT, tag[len(_B2BUA_TAG_PREFIX) :])
    return DecodedB2buaTag(*texts) if texts else None


def decrypt_tag(signer: BranchAndRouteSigner, tag: bytes) -> bytes:
    """Return the real tag behind a B2BUA tag; any other tag is returned unchanged."""
    party = decode_b2bua_tag(signer, tag)
    return tag if party is None else party.tag


def encrypt_tag(signer: BranchAndRouteSigner, hiding_state: TopologyHidingState, party: bytes, tag: bytes) -> bytes:
    """Return the encrypted tag that replaces the From or To tag `tag` in B2BUA mode. `party` says
    whether `tag` is the caller's or the callee's. In other modes, `tag` is returned unchanged.
    """
    if not hiding_state.is_b2bua or not tag:
        return tag
    did = hiding_state.dialog_id()
    is_released = has_released_cipher(hiding_state)
    cache_key = b"".join((party, b"\0", did, b"\0\0" if is_released else b"\0", tag))
    cached = signer.encrypted_call_id_and_tag_cache.get(cache_key)
    if cached is None:
        cached = _B2BUA_TAG_PREFIX + encrypt_identifier(signer, _TAG_ENCRYPTION_CONTEXT, [party, did, tag], is_released)
        if len(cached) > MAX_FROM_TO_TAG_BYTES:
            raise BadMessage("Tag too long for B2BUA mode")
        put_in_bounded_cache(signer.encrypted_call_id_and_tag_cache, cache_key, cached)
    return cached


# -- messages -------------------------------------------------------------------------------------


def header_changes_to_mask_dialog_ids(
    signer: BranchAndRouteSigner, hiding_state: TopologyHidingState, to_callee: bool, message: Message
) -> HeaderLineChanges:
    """Return the Call-ID, tag and CSeq changes that hide one party from the other."""
    changes: HeaderLineChanges = {}
    if to_callee and hiding_state.call_id_prefix:
        caller = message.from_tag if message.is_request else message.to_tag
        external_id = external_call_id(signer, hiding_state, message.call_id, caller)
        changes[message.first_header_index(CALL_ID)] = external_id
    if hiding_state.is_b2bua:
        changes |= _header_changes_for_b2bua_mode(signer, hiding_state, to_callee, message)
    return changes


def _header_changes_for_b2bua_mode(
    signer: BranchAndRouteSigner, hiding_state: TopologyHidingState, to_callee: bool, message: Message
) -> HeaderLineChanges:
    """Return the header changes that replace the tag and shift the CSeq in B2BUA mode. There are no
    changes in other topology hiding modes.
    """
    if not hiding_state.is_b2bua:
        return {}
    sender = DIRECTION_TO_CALLER if to_callee else DIRECTION_TO_CALLEE
    header, tag = (FROM, message.from_tag) if message.is_request else (TO, message.to_tag)
    changes = header_changes_to_set_tag(message, header, encrypt_tag(signer, hiding_state, sender, tag))
    shift = hiding_state.cseq_offset(to_callee) if message.is_request else 0
    if shift > message.cseq:  # below the sender's first CSeq: out of order (RFC 3261 §12.2.2)
        raise BadMessage("CSeq: lower than before", 500)
    return changes | (header_changes_for_cseq_shift(message, -shift) if shift else {})


def rewrite_tag_and_cseq_for_recipient(signer: BranchAndRouteSigner, recipient: Party, request: bytes) -> bytes:
    """Return a server-generated in-dialog request with the tag and CSeq that its receiver knows.

    These differ from the dialog record's only in B2BUA mode; otherwise the request is unchanged.
    """
    hiding_state = read_hiding_state(recipient)
    if hiding_state is None or not hiding_state.is_b2bua:
        return request
    message = parse(request)
    return rewrite_message(
        message, _header_changes_for_b2bua_mode(signer, hiding_state, not recipient.is_caller, message)
    )


def encode_masking_flags_and_cseq_offset(hiding_state: TopologyHidingState, to_callee: bool) -> bytes:
    """Encode how topology hiding changes a request's Call-ID, tag and CSeq.

    The result holds flags and the CSeq offset. `header_changes_to_restore_dialog_ids` uses it to
    undo the changes in a received message.
    """
    translation: bytes = FLAG_TRANSLATE_CALL_ID if to_callee and hiding_state.call_id_prefix else b""
    if hiding_state.is_b2bua:
        translation += FLAG_TRANSLATE_TAGS + b"%d" % hiding_state.cseq_offset(to_callee)
    return translation


def header_changes_to_restore_dialog_ids(
    signer: BranchAndRouteSigner, message: Message, encoded_masking: bytes
) -> HeaderLineChanges:
    """Return the header changes that undo topology hiding in a received message by restoring its
    original Call-ID, tag and CSeq.
    """
    changes: HeaderLineChanges = {}
    if not encoded_masking:
        return changes
    if contains_text(encoded_masking, FLAG_TRANSLATE_TAGS):
        header, tag = (TO, message.to_tag) if message.is_request else (FROM, message.from_tag)
        changes |= header_changes_to_set_tag(message, header, decrypt_tag(signer, tag))
    if contains_text(encoded_masking, FLAG_TRANSLATE_CALL_ID):
        changes[message.first_header_index(CALL_ID)] = internal_call_id(signer, message.call_id)
    shift = int(encoded_masking.strip(FLAG_TRANSLATE_CALL_ID + FLAG_TRANSLATE_TAGS) or 0)
    return changes | (header_changes_for_cseq_shift(message, shift) if shift else {})


def unmask_tags_in_response(signer: BranchAndRouteSigner, response: Message) -> Message:
    """Undo B2BUA tag masking in the response to a request that this server has generated, restoring
    the parties' original tags.
    """
    changes: HeaderLineChanges = {}
    for header, tag in ((FROM, response.from_tag), (TO, response.to_tag)):
        if tag.startswith(_B2BUA_TAG_PREFIX):
            changes |= header_changes_to_set_tag(response, header, decrypt_tag(signer, tag))
    return parse(rewrite_message(response, changes)) if changes else response


def header_changes_to_set_tag(message: Message, header: int, tag: bytes) -> HeaderLineChanges:
    """Return the change that sets the tag of a message's From or To header."""
    index = message.first_header_index(header)
    offsets = message.from_offsets
    if header == TO:
        offsets = message.to_offsets
    # no parameter but ;tag=
    if offsets[6] == offsets[4] + 5 and offsets[7] == message.value_end[index]:
        return {index: slice_bytes(message.data, message.value_start[index], offsets[6]) + tag}
    return {index: _with_tag(message.value(index), tag)}


def _with_tag(value: bytes, tag: bytes) -> bytes:
    """Return a From or To value with its tag replaced, wherever the tag parameter is."""
    params = value.rfind(b">") + 1
    return value[:params] + _TAG_PARAM_PATTERN.sub(lambda match: match[1] + tag, value[params:])


def header_changes_for_cseq_shift(message: Message, shift: int) -> HeaderLineChanges:
    """Return the changes that add `shift` to the CSeq and to references to it, such as RAck."""
    method = message.method if message.is_request else message.cseq_method
    changes: HeaderLineChanges = {message.first_header_index(CSEQ): b"%d %b" % (message.cseq + shift, method.encode())}
    if message.is_request and method in METHODS_REFERRING_TO_OWN_REQUEST:
        changes |= renumber_cseq_in_rack_and_event(message, partial(add, shift))
    return changes


# -- headers that identify a dialog ---------------------------------------------------------------


def decrypt_dialog_ids_in_header(signer: BranchAndRouteSigner, header_value: bytes) -> bytes:
    """Restore the internal Call-ID and tags in a Replaces, Join or Target-Dialog value."""
    call_id, semicolon, tags = header_value.partition(b";")
    internal_tags = DIALOG_TAG_PARAM_PATTERN.sub(
        lambda match: match[1] + match[2] + decrypt_tag(signer, match[3]), tags
    )
    return internal_call_id(signer, call_id.strip()) + semicolon + internal_tags


def decrypt_and_parse_replaces_header(signer: BranchAndRouteSigner, replaces: bytes) -> tuple[bytes, bytes, bytes]:
    """Parse a Replaces value and undo topology hiding in it. Return the original Call-ID, to-tag
    (the receiver's) and from-tag, as the dialog record stores them.
    """
    return split_replaces_value(decrypt_dialog_ids_in_header(signer, replaces))


def encrypt_dialog_ids_in_header(
    signer: BranchAndRouteSigner, hiding_state: TopologyHidingState, to_callee: bool, header_value: bytes
) -> bytes:
    """Apply topology hiding to the Call-ID and tags in a Replaces, Join or Target-Dialog value. The
    result has the identifiers that the callee knows if `to_callee` is True, and otherwise those
    that the caller knows.
    """
    sender = DIRECTION_TO_CALLER if to_callee else DIRECTION_TO_CALLEE

    def translate_tag(match: re.Match[bytes]) -> bytes:
        is_own = match[1].lower() in _PARAM_NAMES_FOR_RECIPIENT_OWN_TAG
        tag = match[3] if is_own else encrypt_tag(signer, hiding_state, sender, match[3])
        return match[1] + match[2] + tag

    call_id, semicolon, tags = header_value.partition(b";")
    if to_callee:
        other_tags = (
            match[3]
            for match in DIALOG_TAG_PARAM_PATTERN.finditer(tags)
            if match[1].lower() not in _PARAM_NAMES_FOR_RECIPIENT_OWN_TAG
        )
        call_id = external_call_id(signer, hiding_state, call_id, next(other_tags, b""))
    return call_id + semicolon + DIALOG_TAG_PARAM_PATTERN.sub(translate_tag, tags)


def to_tag_from_replaces(request: Message) -> bytes:
    """Return the `to-tag` parameter of a request's Replaces header, or empty bytes if there is none.

    B2BUA mode needs it to route an INVITE with Replaces. Such an INVITE has no To tag, and only
    this parameter says whether it is meant for the caller or the callee.
    """
    value = request.header(REPLACES)
    for match in DIALOG_TAG_PARAM_PATTERN.finditer(value) if value else ():
        if match[1].lower() in _PARAM_NAMES_FOR_RECIPIENT_OWN_TAG:
            return match[3]
    return b""
