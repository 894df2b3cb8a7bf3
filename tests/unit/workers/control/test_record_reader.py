"""The process that serves the provisioning API's reads."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

from workers.control.api.record_reader import RecordReader


def test_response_to_a_cancelled_read_reaches_no_other_client():
    async def read_after_cancellation() -> bytes:
        runner = SimpleNamespace(run_in_child_process=lambda _: asyncio.Event().wait())
        reader = RecordReader(runner, bytes, lambda: None)
        abandoned = asyncio.create_task(reader.read(b"alice"))
        await asyncio.sleep(0)
        abandoned.cancel()
        reader._child_socket.send(b"alice's record")
        await asyncio.wait([abandoned])
        response = await reader.read(b"bob")
        reader.close()
        return response

    assert asyncio.run(read_after_cancellation()) == b""
