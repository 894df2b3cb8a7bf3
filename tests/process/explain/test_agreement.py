"""For each shipped policy, the real server does with generated calls what `sipherd explain` has predicted."""

import itertools
import re

import pytest

from sipherd.explain.calls import build_call
from sipherd.explain.sandbox import open_sandbox
from sipherd.explain.simulation import simulate_call
from sipherd.explain.snapshot import take_snapshot
from tests.process.explain.nodes import (
    ALICE,
    BOB,
    OFFLINE,
    OTHER_DOMAIN,
    OUTSIDER,
    PHONE_HOSTS,
    TRUNK,
    Node,
    shipped_set_ups,
)
from tests.support.sizes import sized

SET_UPS = shipped_set_ups()
NAMES = [*dict.fromkeys(["provider", "least_cost", "routing", *SET_UPS])][: sized(3, full=len(SET_UPS))]
NUMBERS = (BOB, OFFLINE, "+4915112345", "+498912345", "+12125550100", "0301234", "112", "urn:service:sos", "*21#")
# Their services are not running, so they reject every call.
WITHOUT_PASSWORDS = {"ldap_passwords", "webrtc_credentials"}


def generate_calls(node, sandbox):
    phone, trunk, outsider = (f"{host}:{node.port}" for host in (PHONE_HOSTS[ALICE], TRUNK, OUTSIDER))
    origins = [(ALICE, "", phone), ("+49305550@pbx.example", "", trunk), ("eve@other.example", "", outsider)]
    origins += [("+4940123", members.members[0].name, "") for members in sandbox.gateway_sets.sets.values()]
    for origin, number in itertools.product(origins, (*NUMBERS, f"carol@{OTHER_DOMAIN}:{node.port}")):
        yield build_call(sandbox, number, *origin)
    yield build_call(sandbox, "+498912345", ALICE, "", phone)._replace(headers=("Privacy: id",))
    yield build_call(sandbox, "+498912345", "nobody", "", phone)


def without_signatures(invite):
    return re.sub(rb"(?m)^((?:Via|Record-Route): [^;]*).*", rb"\1", invite.data).decode()


@pytest.mark.parametrize("name", NAMES)
def test_server_sends_the_predicted_invites_and_response(name, tmp_path):
    with Node(tmp_path, *SET_UPS[name]) as node:
        node.register(BOB)
        snapshot, forwarded = take_snapshot(node.server.runtime_dir), 0
        with open_sandbox(snapshot, snapshot.memory.revision, ("tasks", "http", "sql")) as sandbox:
            for call in generate_calls(node, sandbox):
                outcome = simulate_call(sandbox, call, node.serial + 1)
                invites, status = node.place_call(call)
                assert (outcome.status, len(outcome.attempts)) == (status, len(invites)), call
                assert not outcome.error or "policy failed" in node.server.log
                predicted = {attempt.address: attempt for attempt in outcome.attempts}
                for attempt, (address, invite) in zip(outcome.attempts, invites, strict=True):
                    assert predicted[address].name in (attempt.balanced or [attempt.name]), call
                    assert without_signatures(predicted[address].invite) == without_signatures(invite)
                forwarded += bool(invites)
    assert forwarded or name in WITHOUT_PASSWORDS
