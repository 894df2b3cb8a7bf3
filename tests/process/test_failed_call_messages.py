"""A running server keeps the messages of failed calls, over each transport."""

from __future__ import annotations

from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from tests.process.fault_provider import Provider
from tests.support.servers.process_harness import wait_for
from tests.support.servers.stream_phone import StreamPhone
from workers.control.activity.messages import read_call_messages

pytestmark = pytest.mark.compiled


def test_rejected_calls_have_their_ladder_without_a_trace(tmp_path):
    with ExitStack() as stack:
        provider = Provider(tmp_path, stack)
        context = SimpleNamespace(config=SimpleNamespace(node=SimpleNamespace(runtime_dir=provider.server.runtime_dir)))
        over_tls = stack.enter_context(StreamPhone("tls", ("127.0.0.1", provider.ports["tls"]), "TLS"))
        for phone in (provider.phone("udp"), provider.phone("tcp", over_tcp=True), over_tls):
            provider.call(phone, "absent-phone")
            provider.call(phone, "1", 407, 403)
        for user, port in {"udp": provider.server.port, **{x: provider.ports[x] for x in ("tcp", "tls")}}.items():
            wait_for(lambda user=user: len(provider.server.ctl("history", user)["events"]) == 2)
            ladders = []
            for event in provider.server.ctl("history", user, 9, "full")["events"]:
                messages = wait_for(lambda event=event: read_call_messages(context, event["call_id"]))
                assert messages[0].destination == messages[-1].source == b"127.0.0.1:%d" % port
                assert not any(b"response=" in message.data for message in messages)
                ladders.append(b" ".join(each.data.removeprefix(b"SIP/2.0 ").split()[0] for each in messages))
            assert sorted(ladders) == [b"INVITE 480", b"INVITE INVITE 407 INVITE 403 403"]
