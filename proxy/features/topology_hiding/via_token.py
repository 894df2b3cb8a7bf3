"""The encrypted token in the `th` parameter of this server's Via. It holds the data that topology
hiding removed from a request. Responses copy the Via, so the data can be restored from them.
"""

from __future__ import annotations

import cython

from proxy.core.signing.encryption import decrypt_token
from proxy.core.signing.signer import BranchAndRouteSigner
from proxy.dialog.feature_state.topology_hiding import (
    HIDING_STATE_FIELD_COUNT,
    TopologyHidingState,
    find_parameter_value,
)
from proxy.sip.message import Message

if not cython.compiled:
    from proxy.sip.grammar import slice_bytes

_VIA_TOKEN_FIELD_COUNT = 4 + HIDING_STATE_FIELD_COUNT


class ViaToken:
    """The decrypted content of the token that `build_request_with_topology_hidden` has put into our Via."""

    direction_or_initial_marker: bytes  # `VIA_TOKEN_KIND_INITIAL_REQUEST`, or the party that the responses go to
    # how Call-ID, tag and CSeq were changed; see `encode_masking_flags_and_cseq_offset`
    dialog_id_translation: bytes
    hidden_via_values: bytes  # the Via values below ours
    sender_remote_target: bytes  # Contact and real address of the sender of a target refresh
    encoded_session_timer: bytes  # the encoded session timer that the sender has requested
    hiding_state: TopologyHidingState


def read_via_token(signer: BranchAndRouteSigner, response: Message) -> ViaToken | None:
    """Decrypt the token in a response's top Via; return None if there is no valid one."""
    offsets = response.via_offsets
    text = find_parameter_value(slice_bytes(response.data, offsets[12], offsets[13]), b";th=")
    if not text:
        return None
    texts = decrypt_token(signer, response.branch, text, True)
    if response.status >= 200:  # rarely needed again, and a small cache stays in the CPU cache
        signer.decrypted_token_cache.pop(text, None)
    if len(texts) != _VIA_TOKEN_FIELD_COUNT:
        return None
    token = ViaToken.__new__(ViaToken)
    first_field = texts[0]
    token.direction_or_initial_marker, token.dialog_id_translation = (first_field[:1], first_field[1:])
    token.hidden_via_values, token.sender_remote_target, token.encoded_session_timer = (texts[1], texts[2], texts[3])
    token.hiding_state = TopologyHidingState(texts[4], texts[5], texts[6], texts[7], texts[8])
    return token
