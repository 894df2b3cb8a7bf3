"""Ending some calls decodes only their own records."""

from __future__ import annotations

import time

import pytest

from proxy.dialog.encoding.decoded import DialogRecord, LegRecord, encode_dialog_record
from workers.control.commands.dialog import DialogCommands
from workers.control.commands.dialog_base import DialogCommandBase
from workers.control.operations.hang_up import UserCallTerminator
from workers.settings.sections import Config


@pytest.fixture
def config(config: Config) -> Config:
    sections = {name: getattr(config, name).model_dump() for name in ("node", "location")}
    return Config.model_validate({**sections, "dialog": {"enabled": True, "capacity": 100}})


def start_call(context, number: int) -> DialogRecord:
    record = DialogRecord(b"call%d\0tag" % number, node=1, owner_node=1, state=4)
    record.dialog_id_serial_number = number
    record.caller_account, record.to_uri = b"caller%d@example.com" % number, b"sip:callee%d@example.com" % number
    record.caller, record.callees = LegRecord(b"tag", b"sip:a", state=4), [LegRecord(b"other", b"sip:b", state=4)]
    context.tables.dialogs.commit(record.key, 0, encode_dialog_record(record), int(time.time()) + 3_600, 1)
    return record


@pytest.mark.parametrize(
    "end_call",
    [
        lambda context, _: UserCallTerminator(context).end_calls(["sip:caller7@example.com"]),
        lambda context, _: UserCallTerminator(context).end_calls(["sip:callee7@example.com"]),
        lambda context, _: DialogCommands(context).dlg_end_dlg("call7"),
        lambda context, call: DialogCommands(context).dlg_end_dlg(call.did),
    ],
)
def test_only_the_ended_call_is_decoded(context, monkeypatch, end_call):
    calls = {number: start_call(context, number) for number in range(1, 20)}
    decoded, ended, iter_dialogs = [], [], DialogCommandBase._iter_dialogs

    class WatchedDialog:
        def __init__(self, dialog):
            self._dialog = dialog

        def __getattr__(self, name):
            if name == "record":
                decoded.append(self._dialog.call_id)
            return getattr(self._dialog, name)

    monkeypatch.setattr(DialogCommandBase, "_iter_dialogs", lambda self: map(WatchedDialog, iter_dialogs(self)))
    monkeypatch.setattr(DialogCommandBase, "_terminate_dialog", lambda _, dialog, __: ended.append(dialog.call_id))
    end_call(context, calls[7])
    assert decoded == ended == [b"call7"]
