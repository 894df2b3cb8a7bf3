"""Calls that a PBX sends through another edge proxy than the phone's."""

import re

import pytest

from proxy.features.home_nodes.forwarding import RegistrarNodeRouter
from proxy.registrar.commit import commit_location_record
from proxy.registrar.devices import list_bindings
from proxy.registrar.rules import RegistrarRules
from tests.examples.asterisk.set_ups import PBX1, SERVER, host_of, make_kit, phone_of, send

OTHER_EDGE = "192.0.2.101:5060"


def register(kit, user, **headers):
    """Register a phone, and return the Contact and the Path that the registrar has stored."""
    request = send(kit, user, "REGISTER", "", Expires="600", **headers)
    kit.answer(request, 200, headers={"Contact": request.header("Contact")})
    return re.search("<(.*?)>", request.header("Contact"))[1], request.header("Path")


@pytest.mark.parametrize("options", ["", "contact='device'", "contact='user'"])
@pytest.mark.parametrize("has_path", [False, True])
def test_call_through_the_other_edge_leaves_from_the_phones_own(tmp_path, options, has_path):
    home = make_kit(tmp_path, "edge", changes=[("add_path()", f"add_path({options})")])
    policy = ("on_request()", "on_request(preloaded_route=True)")
    other = make_kit(tmp_path, "edge", changes=[(SERVER, OTHER_EDGE), policy])
    for kit, node, own, peers in ((home, 1, SERVER, {2: OTHER_EDGE}), (other, 2, OTHER_EDGE, {1: SERVER})):
        worker, peers = kit.world.worker, {key: value.encode() for key, value in peers.items()}
        worker.registrar.rules = RegistrarRules(worker.registrar.rules.domains, node=node)
        worker.features[RegistrarNodeRouter] = RegistrarNodeRouter(worker.branch_and_route_signer, own.encode(), peers)
    contact, path = register(home, "101")
    commit_location_record(other.world.location, b"101@example.com", 0, home.world.location.read(b"101@example.com"))
    route = ", ".join([f"<sip:{OTHER_EDGE};lr>", *[path] * has_path])
    handed_over = other.request("INVITE", contact, source=PBX1, headers={"Route": route})[-1]
    assert host_of(handed_over) == SERVER
    (binding,) = list_bindings(home.world.location.read(b"101@example.com"))
    delivered = home.receive(handed_over.data, source=OTHER_EDGE)[-1]
    assert str(delivered) == f"{phone_of(101)} INVITE {binding.contact.decode()}"
