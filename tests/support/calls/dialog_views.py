"""Views of dialog records that tests build field by field."""

from __future__ import annotations

from proxy.dialog.encoding.decoded import DialogRecord, encode_dialog_record
from proxy.dialog.view import DialogView


def view_of(record: DialogRecord) -> DialogView:
    return DialogView(record.key, encode_dialog_record(record))


def add_flags(call: DialogView, flags: int) -> bool:
    call.flags |= flags
    return True
