"""A call that rings over TCP survives a crash of the streams process (rule R40)."""

from __future__ import annotations

import os
import signal
import socket

from loadtests.machine.ports import find_free_port
from loadtests.phones import wire
from loadtests.phones.phone import DOMAIN, Phone
from tests.support.servers.process_harness import WAIT_TIMEOUT_S, Server

POLICY = """
import sipherd

@sipherd.on_request("INVITE")
async def call(request):
    await request.relay_to("carrier")
"""


def test_answer_arrives_on_a_new_connection(tmp_path):
    port, gateway_port = find_free_port(), find_free_port()
    settings = f"""
[node]
domains = ["{DOMAIN}"]
[listen]
udp = ["127.0.0.1:{port}"]
tcp = ["127.0.0.1:{port}"]
[workers]
udp = 1
[location]
capacity = 100
[gateways.carrier]
probe = 0
members.north.uri = "sip:127.0.0.2:{gateway_port};transport=tcp"
"""
    server = Server(tmp_path, settings, "sip", POLICY)
    with socket.create_server(("127.0.0.2", gateway_port)) as gateway, Phone("alice", ("127.0.0.1", port)) as alice:
        gateway.settimeout(WAIT_TIMEOUT_S)

        def respond_on_next_connection(status: str) -> socket.socket:
            connection = gateway.accept()[0]
            invite = wire.ReceivedSipMessage(connection.recv(65_536))
            response = wire.build_response(alice, invite, status, "north", "", "<sip:127.0.0.2;transport=tcp>", "")
            connection.sendall(response.encode())
            return connection

        try:
            server.start()
            (pid,) = (row["PID"] for row in server.ctl("ps")["Processes"] if row["Type"] == "streams")
            alice.send(alice.build_invite("+4930"))
            with respond_on_next_connection("180 Ringing"):
                alice.expect(180)
                alice.expect_nothing(2.5)  # the worker has seen the process, and does not poll yet
                os.kill(pid, signal.SIGKILL)
            with respond_on_next_connection("200 OK"):
                alice.expect(200)
        finally:
            server.cleanup()
