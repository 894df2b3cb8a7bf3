"""The load tests' registering phone against a real server."""

import asyncio

from loadtests.phones.agents import Registrant, TrafficCounters
from loadtests.phones.wire import SharedPhoneSocket


def test_register_after_a_cancelled_one_gets_its_response(server):
    """Locust stops a user in this way."""

    async def cancel_and_unregister():
        phone_socket = await SharedPhoneSocket.open(("127.0.0.1", server.port))
        phone = Registrant("stopped", phone_socket, TrafficCounters(), domain=server.domain)
        refresh = asyncio.create_task(phone.register(600))
        await asyncio.sleep(0)
        refresh.cancel()
        await phone.register(0)
        phone_socket.close()
        return phone

    phone = asyncio.run(cancel_and_unregister())
    assert phone.counters.failures == []
    assert phone.has_binding is False
