"""An edge proxy that adds Path: phones register and are called through it."""

from __future__ import annotations

import socket

import pytest

from loadtests.machine.ports import find_free_port
from loadtests.nodes.servers import DOMAIN
from loadtests.phones.phone import Phone, make_two_calls
from tests.support.servers.process_harness import SETTINGS
from tests.support.servers.stream_phone import StreamPhone

pytestmark = pytest.mark.compiled

REGISTRAR = "127.0.0.2"
EDGE = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request):
    if request.in_dialog:
        request.relay()
        return
    if request.method == "REGISTER":
        request.add_path()
    else:
        request.record_route()
    if request.gateway:  # the registrar calls one of its phones
        request.relay()
    else:
        await request.relay_to("registrar")
"""


@pytest.mark.parametrize("dialogs", ["", "[dialog]\nenabled = true\n"], ids=["", "tracked"])
def test_calls_reach_phones_via_their_path(make_server, dialogs):
    registrar, edge = make_server(SETTINGS, "sip"), make_server(SETTINGS, "sip", EDGE)
    tcp = find_free_port()
    for server in (registrar, edge):
        text = server.config_path.read_text()
        server.config_path.write_text(text.replace("[node]", f'[node]\ndomains = ["{DOMAIN}"]'))
    text = registrar.config_path.read_text()
    # the edge identifies it by its address
    registrar.config_path.write_text(text.replace("127.0.0.1", REGISTRAR))
    listen = f'tcp = ["127.0.0.1:{tcp}"]\nreceive_buffer'
    text = edge.config_path.read_text().replace("receive_buffer", listen)
    edge.config_path.write_text(
        f"{text}\n{dialogs}[gateways.registrar]\nkeep_uri = true\n"
        f'[gateways.registrar.members]\npbx = {{ uri = "sip:{REGISTRAR}:{registrar.port}" }}\n'
    )
    registrar.start()
    edge.start()
    with (
        Phone("desk", ("127.0.0.1", edge.port)) as desk,
        StreamPhone("mobile", ("127.0.0.1", tcp)) as mobile,
        Phone("inside", (REGISTRAR, registrar.port)) as inside,
    ):
        for phone in (desk, mobile, inside):
            phone.register()
        make_two_calls(inside, desk)
        make_two_calls(inside, mobile)
        make_two_calls(mobile, desk)
        make_two_calls(desk, mobile)
        make_two_calls(desk, inside)
        with socket.create_server(desk.sock.getsockname()) as listener:
            inside.send(inside.build_invite(f"sip:desk@{DOMAIN}", f"X-Long: {'y' * 1_300}\r\n"))
            desk.respond(desk.expect(method="INVITE"), 486, "Busy Here")
            assert inside.expect(486, "INVITE")
            listener.setblocking(False)
            with pytest.raises(BlockingIOError):  # no TCP attempt through the phone's NAT
                listener.accept()
        if dialogs:  # each call counts once, although most pass through twice
            assert edge.ctl("get_statistics", ["processed_dialogs"]) == {"dialog:processed_dialogs": 11}
