"""Makes each kind of write through the provisioning API and checks its effect with SIP requests.

Every node must show the effect as soon as the response has arrived.
"""

from __future__ import annotations

import hashlib
import select
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from loadtests.nodes.api_client import ApiClient
from loadtests.phones.credentials import Credentials
from loadtests.phones.phone import WAIT_TIMEOUT_S, Phone
from loadtests.phones.wire import ReceivedSipMessage

POLICY: Final = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request):
    if request.method == "OPTIONS":
        request.reply(200)
    elif not request.is_for_us:
        request.reply(421)
    elif request.method == "REGISTER":
        if await request.authorize() is not None:
            request.save()
    elif request.source_group != 7:
        request.reply(403)
    elif await request.alias_lookup() or request.is_registered:
        request.relay(request.lookup())
    elif routes := request.routes():
        await request.relay_to(routes)
    else:
        request.reply(404)
"""
_ALICE_AOR: Final = "alice@example.com"
_DID_PHONE_NUMBER: Final = "+12125550100"

Address = tuple[str, int]


def write_policy_and_build_settings(directory: Path) -> str:
    """Write the test policy into a directory and return the settings that it needs."""
    script = directory / "api_policy.py"
    script.write_text(POLICY)
    return f'[routing]\nscript = "{script}"\n[auth]\nenabled = true\n[gateways.carriers]\ntable = "dr_gateways"\n'


class ProvisioningEndToEndTest:
    """Writes through the provisioning API of the first node and checks the effect on all nodes with SIP requests."""

    def __init__(self, api: ApiClient, nodes: Sequence[Address]) -> None:
        self.api, self.nodes = api, nodes
        self._exit_stack = ExitStack()
        names = ("caller", "alice", "bob", "north", "south")
        self.phones = {name: self._exit_stack.enter_context(Phone(name, nodes[0])) for name in names}

    def run(self) -> None:
        """Run all steps; raise AssertionError if one has no effect."""
        with self._exit_stack:
            self._check_user_provisioning()
            self._check_domain_provisioning()
            self._check_ip_group_provisioning()
            self._check_alias_provisioning()
            self._check_route_provisioning()
            self._check_deleted_user()

    def _check_user_provisioning(self) -> None:
        # caches "no such user"
        self._expect_on_all_nodes(False, self._can_register, _ALICE_AOR, "first")
        self.api.request_and_assert_status(201, "PUT", f"users/{_ALICE_AOR}", {"password": "first"})
        self._expect_on_all_nodes(True, self._can_register, _ALICE_AOR, "first")
        self.api.request_and_assert_status(200, "PUT", f"users/{_ALICE_AOR}", {"password": "second"})
        self._expect_on_all_nodes(False, self._can_register, _ALICE_AOR, "first")
        self._expect_on_all_nodes(True, self._can_register, _ALICE_AOR, "second")
        self.api.request_and_assert_status(200, "PUT", f"users/{_ALICE_AOR}", {})
        self._expect_on_all_nodes(True, self._can_register, _ALICE_AOR, "second")
        ha1 = hashlib.md5(b"alice:example.com:third").hexdigest()
        users = [{"id": _ALICE_AOR, "ha1": ha1}, {"id": "bob@example.com", "password": "bob's"}]
        self.api.request_and_assert_status(200, "PATCH", "users", {"put": users})
        self._expect_on_all_nodes(False, self._can_register, _ALICE_AOR, "second")
        self._expect_on_all_nodes(True, self._can_register, _ALICE_AOR, "third")
        self._expect_on_all_nodes(True, self._can_register, "bob@example.com", "bob's")

    def _check_domain_provisioning(self) -> None:
        self.api.request_and_assert_status(409, "PUT", "users/bob@example.net", {"password": "tenant"})
        self.api.request_and_assert_status(201, "PUT", "users/bob@example.net", {"password": "tenant", "force": True})
        self._expect_on_all_nodes(421, self._register, "bob@example.net", "tenant")
        self.api.request_and_assert_status(201, "PUT", "domains/example.net", {})
        self._expect_on_all_nodes(200, self._register, "bob@example.net", "tenant")
        self.api.request_and_assert_status(204, "DELETE", "domains/example.net")
        self._expect_on_all_nodes(421, self._register, "bob@example.net", "tenant")

    def _check_ip_group_provisioning(self) -> None:
        self._expect_on_all_nodes("403", self._dial_and_describe_outcome, "nobody")
        self.api.request_and_assert_status(201, "PUT", "addresses/7", {"addresses": [{"ip": "127.0.0.0/8"}]})
        self._expect_on_all_nodes("404", self._dial_and_describe_outcome, "nobody")
        self.api.request_and_assert_status(204, "DELETE", "addresses/7")
        self._expect_on_all_nodes("403", self._dial_and_describe_outcome, "nobody")
        group = {"id": "7", "addresses": [{"ip": "127.0.0.1"}]}
        self.api.request_and_assert_status(200, "PATCH", "addresses", {"put": [group]})
        self._expect_on_all_nodes("404", self._dial_and_describe_outcome, "nobody")

    def _check_alias_provisioning(self) -> None:
        path = f"aliases/{_DID_PHONE_NUMBER}@example.com"
        self._expect_on_all_nodes("404", self._dial_and_describe_outcome, _DID_PHONE_NUMBER)
        self.api.request_and_assert_status(201, "PUT", path, {"user": "bob@example.com"})
        self._expect_on_all_nodes("bob got bob", self._dial_and_describe_outcome, _DID_PHONE_NUMBER)
        self.api.request_and_assert_status(204, "DELETE", path)
        self._expect_on_all_nodes("404", self._dial_and_describe_outcome, _DID_PHONE_NUMBER)
        self.api.request_and_assert_status(201, "PUT", path, {"user": "bob@example.com"})
        self._expect_on_all_nodes("bob got bob", self._dial_and_describe_outcome, _DID_PHONE_NUMBER)
        self.api.request_and_assert_status(200, "PUT", path, {"user": _ALICE_AOR, "move": True})
        self._expect_on_all_nodes("alice got alice", self._dial_and_describe_outcome, _DID_PHONE_NUMBER)

    def _check_route_provisioning(self) -> None:
        north, south = (f"sip:{self.phones[name].address}" for name in ("north", "south"))
        gateways = [{"id": "north", "address": north}, {"id": "south", "address": south}]
        self.api.request_and_assert_status(200, "PATCH", "gateways", {"put": gateways})
        rule = {"gateways": [{"name": "north"}, {"name": "south"}]}
        self.api.request_and_assert_status(201, "PUT", "routes/0/49", {"rules": [rule]})
        self._expect_on_all_nodes("north got 4930123", self._dial_and_describe_outcome, "4930123")
        self.api.request_and_assert_status(200, "PUT", "gateways/north", {"address": north, "strip": 2, "prefix": "0"})
        self._expect_on_all_nodes("north got 030123", self._dial_and_describe_outcome, "4930123")
        self.api.request_and_assert_status(200, "PUT", "gateways/north", {"address": north, "enabled": False})
        self._expect_on_all_nodes("south got 4930123", self._dial_and_describe_outcome, "4930123")
        self.api.request_and_assert_status(409, "DELETE", "gateways/north")
        self.api.request_and_assert_status(204, "DELETE", "routes/0/49")
        self._expect_on_all_nodes("404", self._dial_and_describe_outcome, "4930123")
        self.api.request_and_assert_status(204, "DELETE", "gateways/north")

    def _check_deleted_user(self) -> None:
        self.api.request_and_assert_status(201, "PUT", "domains/example.net", {})
        self._expect_on_all_nodes("bob got bob", self._dial_and_describe_outcome, "sip:bob@example.net")
        self.api.request_and_assert_status(204, "DELETE", "users/bob@example.net")
        self._expect_on_all_nodes("404", self._dial_and_describe_outcome, "sip:bob@example.net")
        self._expect_on_all_nodes("bob got bob", self._dial_and_describe_outcome, "bob")
        self._expect_on_all_nodes("alice got alice", self._dial_and_describe_outcome, "alice")
        self.api.request_and_assert_status(204, "DELETE", f"users/{_ALICE_AOR}")
        self._expect_on_all_nodes("404", self._dial_and_describe_outcome, "alice")
        self._expect_on_all_nodes("404", self._dial_and_describe_outcome, _DID_PHONE_NUMBER)
        # Last, because a REGISTER that reaches a peer before the deletion does creates a binding.
        self._expect_on_all_nodes(False, self._can_register, _ALICE_AOR, "third")

    def _expect_on_all_nodes(self, expected: object, probe: Callable[..., object], *values: str) -> None:
        for node in reversed(self.nodes):
            result = probe(node, *values)
            assert result == expected, (node, probe.__name__, values, result, expected)

    def _can_register(self, node: Address, aor: str, password: str) -> bool:
        status = self._register(node, aor, password)
        assert status in (200, 401, 403), status
        return status == 200

    def _register(self, node: Address, aor: str, password: str) -> int:
        """Register with digest authentication and return the final status."""
        user, _, domain = aor.partition("@")
        phone, credentials, uri = self.phones[user], Credentials(user, password), f"sip:{domain}"
        phone.aor = f"sip:{aor}"
        for _ in range(3):  # no credentials, the strongest algorithm, MD5
            authorization = credentials.authorization_header("REGISTER", uri, "cnonce")
            headers = f"Contact: {phone.contact}\r\n{authorization}"
            phone.send(phone.build_request("REGISTER", uri, headers=headers), node)
            response = phone.receive_final_response("REGISTER")
            if not credentials.store_challenge(response):
                break
        return response.status

    def _dial_and_describe_outcome(self, node: Address, number: str) -> str:
        """Call a number and describe where the call arrived: the receiving phone and the
        Request-URI user, or else the final status.
        """
        caller = self.phones["caller"]
        caller.server = node
        invite, outcome = caller.build_invite(number), ""
        call_id = ReceivedSipMessage(invite.encode()).get("call-id")
        caller.send(invite)
        by_socket = {phone.sock: phone for phone in self.phones.values()}
        while readable := select.select([*by_socket], [], [], WAIT_TIMEOUT_S)[0]:
            phone = by_socket[readable[0]]
            data, sender = phone.sock.recvfrom(65_535)
            message = ReceivedSipMessage(data)
            if message.get("call-id") != call_id:
                continue
            if data.startswith(b"INVITE sip:"):
                outcome = f"{phone.user} got {data[11:].partition(b'@')[0].decode()}"
                phone.respond(message, 486, "Busy Here", destination=sender)
            elif message.status >= 300:
                caller.send_ack_for_failure(invite, message)
                return outcome or str(message.status)
        raise AssertionError(f"no final response to the call to {number}")
