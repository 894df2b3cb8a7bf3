"""After a failover, the other node completes a call that is waiting for a pushed app."""

from __future__ import annotations

import pytest

from loadtests.machine.ports import find_free_port
from loadtests.nodes.servers import DOMAIN
from loadtests.phones.phone import WAIT_TIMEOUT_S, Phone
from loadtests.phones.push_service import FakePushService
from tests.process.cluster_harness import Pair, ServerFactory, has_binding, start_both, status
from tests.support.servers.process_harness import wait_for
from tests.support.servers.push_service import App

pytestmark = pytest.mark.compiled


def test_call_waiting_for_push_survives_failover(make_server: ServerFactory) -> None:
    pair, ports = Pair(make_server), {1: find_free_port(), 2: find_free_port()}
    with FakePushService() as service:
        more = f'insecure = true\n[push]\nurl = "{service.url}"\n'
        nodes = {number: pair.node(number, pair.url(3 - number), more) for number in ports}
        for number, node in nodes.items():
            text = node.config_path.read_text().replace("example.com", DOMAIN)
            text = text.replace("[location]", '[location]\nsharing_tag = "vip"')
            listen = f'[listen]\ntcp = ["127.0.0.1:{ports[number]}"]'
            node.config_path.write_text(text.replace("[listen]", listen))
        one, two = start_both(nodes[1], nodes[2])
        one.ctl("clusterer_shtag_set_active", "vip/1")
        with Phone("caller", ("127.0.0.1", one.port)) as caller, App("app", ("127.0.0.1", ports[1])) as app:
            app.wake_up()
            wait_for(lambda: has_binding(two, "app"))
            app.sock.close()
            invite = caller.build_invite("app")
            caller.send(invite)
            assert service.received_pushes.get(timeout=WAIT_TIMEOUT_S)["event"] == "call"
            # the app's binding and the waiting request
            wait_for(lambda: status(two)["records"] == 2)
            one.kill()
            two.ctl("clusterer_shtag_set_active", "vip/1")
            app.server = ("127.0.0.1", ports[2])
            app.wake_up()
            packet = app.expect_invite()
            app.respond(packet, 180, "Ringing")
            caller.expect(180)
            app.respond(packet, 200, "OK")
            answer = caller.expect(200, "INVITE")
            caller.send(
                caller.build_in_dialog_request("ACK", invite, answer, cseq=caller.cseq), ("127.0.0.1", two.port)
            )
            app.expect(method="ACK")
            app.expect_nothing()
        assert service.received_pushes.empty()
