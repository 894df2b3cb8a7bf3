"""Corrects the gateway of a call that a node had given up, because the gateway's responses went to its peer."""

from __future__ import annotations

from contextlib import suppress

import orjson

from proxy.dialog.encoding.fields import copy_with_optional_field
from proxy.dialog.encoding.optional_fields import FAILED_ATTEMPTS_FIELD, GATEWAYS_TRIED_FIELD
from proxy.dialog.view import DialogView


def with_answering_gateway_last(record: bytes) -> bytes:
    """Return a record whose last gateway is the one that has answered, if it lists that one's attempt as failed."""
    call = DialogView(b"", record)
    callee = next((each for each in call.callees if 0 < each.answered_at_ms == call.answered_ms), None)
    tried = call.gateways_tried.split()
    if callee is None or len(tried) < 2:
        return record
    answering = _find_silent_gateways(call, callee.address.partition(b";")[0])
    if len(answering) != 1 or answering == {tried[-1]}:  # several gateways may share an address
        return record
    names = [*(name for name in tried if name not in answering), *answering]
    return copy_with_optional_field(record, GATEWAYS_TRIED_FIELD, b" ".join(names))


def _find_silent_gateways(call: DialogView, address: bytes) -> set[bytes]:
    """Return the gateways at an address from which this node has received no final response."""
    with suppress(AttributeError, KeyError, TypeError, ValueError):  # a cluster peer may have sent invalid data
        attempts = orjson.loads(call.get_optional_field(FAILED_ATTEMPTS_FIELD))
        silent = [each for each in attempts if "gateway" in each and "code" not in each]
        return {each["gateway"].encode() for each in silent if each["destination"].encode() == address}
    return set()
