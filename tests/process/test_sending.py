"""The response to a policy-generated request reaches the worker that awaits it."""

from __future__ import annotations

import pytest

from tests.process.sip_phone import SERVER_DOMAIN, OptionsPhone
from tests.support.servers.process_harness import SETTINGS

pytestmark = pytest.mark.compiled

POLICY = """
import sipherd

@sipherd.on_every_request
async def route(request):
    if request.method == "REGISTER":
        request.save()
        return
    uri = "sip:bob@127.0.0.1:PORT"
    answer = await request.send_request("MESSAGE", uri, body=request.uri.user)
    request.reply(answer.status)
"""


def test_every_generated_request_gets_its_response(make_server):
    server = make_server(SETTINGS, "sip", POLICY)
    (server.config_path.parent / "policy.py").write_text(POLICY.replace("PORT", str(server.port)))
    server.start()
    with OptionsPhone(server) as bob, OptionsPhone(server) as alice:
        assert bob.try_register("bob", domain=SERVER_DOMAIN) == 200
        for number in range(30):
            alice.send_options(f"text{number}", f"call{number}")
            message = bob.expect(method="MESSAGE")
            assert (message.uri, message.body) == (f"sip:bob@{bob.address}", f"text{number}")
            bob.respond(message, 202, "Accepted")
            assert alice.expect(202)
    statistics = server.ctl("get_statistics", ["own_requests", "stateless_responses"])
    assert statistics == {"sipherd:own_requests": 30, "sipherd:stateless_responses": 0}
