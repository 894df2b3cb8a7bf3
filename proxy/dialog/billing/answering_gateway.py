"""Corrects the gateway of a call whose callee a node had given up, because the callee's responses went to its peer."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import orjson

from proxy.dialog.encoding.fields import copy_with_optional_field
from proxy.dialog.encoding.optional_fields import (
    CALLED_NUMBER_FIELD,
    FAILED_ATTEMPTS_FIELD,
    GATEWAYS_TRIED_FIELD,
    INVOICE_NUMBERS_FIELD,
)
from proxy.dialog.view import DialogView

_NO_GATEWAY: Final = b""


def with_route_of_answer(record: bytes) -> bytes:
    """Return a record with the route of the callee that has answered, if it lists that callee's attempt as failed.

    A gateway becomes the last one. If a phone has answered, the call has no gateway.
    """
    call = DialogView(b"", record)
    callee = next((each for each in call.callees if 0 < each.answered_at_ms == call.answered_ms), None)
    tried = call.gateways_tried.split()
    if callee is None or not tried:
        return record
    answering = _find_silent_gateways(call, callee.address.partition(b";")[0])
    if len(answering) != 1 or answering == {tried[-1]}:  # several gateways may share an address
        return record
    if answering == {_NO_GATEWAY}:
        return record if callee.is_gateway() else _without_gateways(record)
    names = [*(name for name in tried if name not in answering), *answering]
    return copy_with_optional_field(record, GATEWAYS_TRIED_FIELD, b" ".join(names))


def _without_gateways(record: bytes) -> bytes:
    for name in (GATEWAYS_TRIED_FIELD, CALLED_NUMBER_FIELD, INVOICE_NUMBERS_FIELD):
        record = copy_with_optional_field(record, name, b"")
    return record


def _find_silent_gateways(call: DialogView, address: bytes) -> set[bytes]:
    """Return the gateways at an address from which this node has received no final response.

    `_NO_GATEWAY` stands for any other callee.
    """
    with suppress(AttributeError, KeyError, TypeError, ValueError):  # a cluster peer may have sent invalid data
        attempts = orjson.loads(call.get_optional_field(FAILED_ATTEMPTS_FIELD))
        silent = [each for each in attempts if "code" not in each and each["destination"].encode() == address]
        return {each.get("gateway", "").encode() for each in silent}
    return set()
