"""A simulated provider with two tenants, in several network layouts. Bob is the user whom the others try to reach."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from loadtests.machine.certificates import generate_certificate
from loadtests.nodes.tutorial import service_for
from proxy.core.default_checks import DefaultChecks
from proxy.dialog.view import DialogView
from proxy.features.b2bua.other_sites import OPERATIONS
from proxy.features.home_nodes.forwarding import RegistrarNodeRouter
from proxy.features.toll_fraud.protected import GatewayAndTrustedAddresses
from sipherd.testing.fake_worker import Sent, address
from sipherd.testing.policy_kit import PolicyKit
from tests.support.calls.world import use_policy
from tests.support.features.toll_fraud_agents import (
    CARRIER,
    EDGE,
    PASSWORD,
    PBX,
    ROOT,
    SERVER,
    TRUSTED,
    VOICEMAIL,
    Agent,
)

OURS, THEIRS = "example.com", "example.net"  # Bob's tenant, and the other one
BOB, ANN, CAY, EVE, FAY = "+4930555101", "+4930555100", "+4930555102", "+4930555200", "+4930555201"
SECOND_SITE, SHARED_NAT = "192.0.2.101", "198.51.100.200"
LAYOUTS = ("udp", "tls", "shared NAT", "shared address", "two sites", "edge proxy", "shared realm")
_SETTINGS = """
[node]
protected_mode = false
domains = ["{ours}", "{theirs}"]
[listen]
udp = ["{host}:5060"]
{tls}
[auth]
enabled = {has_auth}
realm = "{realm}"
[dialog]
lamps_show_callers = true
[tables.spent]
[tables.calls_today]
"""
_TLS_SETTINGS = 'tls = ["{host}:5061"]\n[tls]\ncertificate = "server.crt"\nkey = "server.key"'
_TASK_STAND_INS = {
    "carrier_for": lambda number: None,
    "enum_lookup": lambda number: None,
    "read_password": lambda username: PASSWORD if username in (ANN, BOB, CAY) else None,
}
_GATEWAY_SETS = (
    dict.fromkeys(("carriers", "mobile", "carrier"), CARRIER)
    | dict.fromkeys(("voicemail", "media", "teams", "agent"), VOICEMAIL)
    | {"pbx": PBX}
)


class Attachment(NamedTuple):
    """Where an agent's messages go, and the source address that they have there."""

    server: str
    source: str


class Provider:
    """One or two nodes with a policy, a carrier, a voicemail server, a trusted address and the users' phones."""

    def __init__(
        self, directory: Path, policy: str, layout: str = "udp", is_tracked: bool = True, settings: str = ""
    ) -> None:
        self._settings = settings
        self.layout, self._directory, self.is_tracked = layout, directory, is_tracked
        self.theirs = OURS if layout == "one tenant" else THEIRS
        self.kits = {SERVER: self._create_node(SERVER, policy)}
        self.kit = self.kits[SERVER]
        if layout == "two sites":
            self.kits[SECOND_SITE] = self._create_node(SECOND_SITE, policy)
            self._connect_sites()
        elif layout == "edge proxy":
            self.kits[EDGE] = self._create_node(EDGE, (ROOT / "conf/examples/edge/two_backends.py").read_text())
        self._queue: list[tuple[str, Sent]] = []
        self._attachments: dict[Agent, Attachment] = {}
        self.carrier, self.voicemail, self.trusted = (Agent(self, host) for host in (CARRIER, VOICEMAIL, TRUSTED))
        self.stranger = Agent(self, "203.0.113.99")
        self.bob, self.ann, self.cay = (self._add_phone(user, OURS) for user in (BOB, ANN, CAY))
        self.eve, self.fay = (self._add_phone(user, self.theirs) for user in (EVE, FAY))
        self.bobs_tablet = self._add_phone(BOB, OURS)  # it is not registered
        self._register(self.bob, self.ann, self.cay, self.eve, self.fay)
        for kit in self.kits.values():
            kit.world.names[b"bob.example"] = (address(self.address_of(self.bob)),)
            kit.world.names[b"carrier.example"] = (address(f"{CARRIER}:5060"),)

    def _create_node(self, host: str, policy: str) -> PolicyKit:
        directory = self._directory / host
        directory.mkdir(parents=True)
        realm, has_auth = OURS if self.layout == "shared realm" else "", host != EDGE
        options = {"ours": OURS, "theirs": self.theirs, "host": host, "realm": realm, "has_auth": str(has_auth).lower()}
        if self.layout == "tls":
            generate_certificate(directory)
        tls = _TLS_SETTINGS.format(host=host) if self.layout == "tls" else ""
        (directory / "sipherd.toml").write_text(_SETTINGS.format(tls=tls, **options) + self._settings)
        (directory / "policy.py").write_text(policy)
        hosts = _GATEWAY_SETS if has_auth else {"pbx": SERVER}
        sets = {
            name: {"members": {name: {"uri": f"sip:{at}"}}, "keep_uri": name == "pbx"} for name, at in hosts.items()
        }
        users = [f"{user}@{OURS}" for user in (ANN, BOB, CAY)] + [f"{user}@{self.theirs}" for user in (EVE, FAY)]
        is_tracked = self.is_tracked or not has_auth
        kit = PolicyKit(
            directory / "policy.py",
            settings=directory / "sipherd.toml",
            routes={"": ["carriers"]} if is_tracked and has_auth else None,
            users=dict.fromkeys(users, PASSWORD) if has_auth else None,
            profiles=["caller", "trunk", "international", "prepaid"] if is_tracked else None,
            gateways=sets if is_tracked else None,
            service=service_for(policy),
        )
        if has_auth:
            kit.add_address(1, CARRIER)
            kit.add_address(2, TRUSTED)
        for task, stand_in in _TASK_STAND_INS.items():
            if f"def {task}(" in policy:
                kit.tasks[task] = stand_in
        if task := kit.world.script.tasks.get("find_route"):
            kit.tasks["find_route"] = lambda *_: task.function.__globals__["Route"](True, "carriers")
        return kit

    def _connect_sites(self) -> None:
        for node, (own, other) in enumerate([(SERVER, SECOND_SITE), (SECOND_SITE, SERVER)], 1):
            worker = self.kits[own].world.worker
            worker.features[GatewayAndTrustedAddresses].set_cluster_hosts([other.encode()])
            peers = {node + 1: f"{other}:5060".encode()}
            router = RegistrarNodeRouter(worker.branch_and_route_signer, f"{own}:5060".encode(), peers)
            router.operations.update(OPERATIONS)
            worker.features[RegistrarNodeRouter] = router

    def _add_phone(self, user: str, domain: str) -> Agent:
        number = len(self._attachments)
        host, port, server = f"198.51.100.{number}", 5060, SERVER
        source = f"{host}:{port}"
        if self.layout == "tls":
            source = f"{host}:40000;transport=tls;flow={number}"
        elif self.layout == "shared NAT":
            host, source = f"10.0.0.{number}", f"{SHARED_NAT}:{40000 + number}"
        elif self.layout == "shared address":  # each phone has learned its public address
            host, port, source = SHARED_NAT, 40000 + number, f"{SHARED_NAT}:{40000 + number}"
        elif self.layout == "edge proxy":
            server = EDGE
        elif self.layout == "two sites" and user in (BOB, FAY):
            server = SECOND_SITE
        phone = Agent(self, host, user, domain, port)
        self._attachments[phone] = Attachment(server, source)
        if self.layout == "tls":
            phone.transport, phone.contact = "tls", phone.contact + ";transport=tls"
        return phone

    def _register(self, *phones: Agent) -> None:
        """Register phones, also if the policy has no registrar, or other credentials."""
        nodes = [kit for host, kit in self.kits.items() if host != EDGE]
        originals = [(kit.world.core.policy, kit.world.worker.features.get(DefaultChecks)) for kit in nodes]
        for kit in nodes:
            use_policy(kit.world, _save_registration)
            kit.world.worker.features[DefaultChecks] = None
        assert [phone.register() for phone in phones] == [200] * len(phones)
        for kit, original in zip(nodes, originals, strict=True):
            kit.world.core.policy, kit.world.worker.features[DefaultChecks] = original

    def trust_edge_proxy(self) -> None:
        """List the edge proxy in the `address` table."""
        self.kit.add_address(3, EDGE)

    def list_errors(self) -> list[Any]:
        """Return what the nodes have logged as errors. A policy that crashes would deny everything."""
        return [event for kit in self.kits.values() for event in kit.world.log.events if event[0] == "error"][:1]

    def address_of(self, agent: Agent) -> str:
        """Return the host and port at which the server reaches an agent."""
        return self._attachments[agent].source.partition(";")[0]

    # -- the network ----------------------------------------------------------------------------

    def attach(self, agent: Agent) -> None:
        self._attachments[agent] = Attachment(SERVER, agent.hostport)

    def send(self, agent: Agent, data: bytes) -> None:
        server, source = self._attachments[agent]
        self._deliver(server, data, source)
        if data.startswith(b"REGISTER ") and self.layout == "two sites":
            self._replicate_bindings(server)

    def _deliver(self, server: str, data: bytes, source: str) -> None:
        world = self.kits[server].world
        socket = f"{server}:5061;transport=tls" if ";flow=" in source else f"{server}:5060"
        listener = world.worker.server_identity.listener_by_socket[socket.encode()]
        self._queue += [(server, sent) for sent in world.deliver(data, address(source), listener)]

    def _replicate_bindings(self, server: str) -> None:
        table = self.kits[server].world.location
        copy = self.kits[SERVER if server == SECOND_SITE else SECOND_SITE].world.location
        for key, record in table.scan(0, 100)[0]:
            assert copy.commit(key, copy.read_with_cas_token(key)[1], record, 0xFFFF_FFF0, record[1])

    def until(self, condition: Callable[[], Any]) -> Any:
        """Deliver messages until none is left, and return what `condition` returns then."""
        self.wait(0.01)
        return condition()

    def wait(self, seconds: float) -> None:
        """Advance the time of all nodes, and deliver everything that they send."""
        self._advance(seconds)
        while self._queue:
            server, sent = self._queue.pop(0)
            destination = sent.to.hostport.decode()
            if destination.removesuffix(":5060") in self.kits:
                self._deliver(sent.to.host.decode(), sent.data, f"{server}:5060")
            for agent in [each for each in self._attachments if self.address_of(each) == destination]:
                agent.receive(sent.data)
            if not self._queue:
                self._advance(0.01)

    def _advance(self, seconds: float) -> None:
        for server, kit in self.kits.items():
            self._queue += [(server, sent) for sent in kit.world.collect_sent_messages() + kit.world.wait(seconds)]

    def reset(self) -> None:
        """End all calls, and let each agent forget what it has received."""
        for agent in self._attachments:
            agent.status, agent.stops_at_ringing, agent.response_contact = 200, False, ""
            for call in agent.calls:
                if not call.invite_final_status:
                    agent.send_final_response(call, 603)
                elif call.status == 200 and call.is_up:
                    call.send("BYE")
        self.wait(0.01)
        for agent in self._attachments:
            agent.calls.clear()
            agent.received.clear()
        for tracker in filter(None, (kit.world.worker.dialog_tracker for kit in self.kits.values())):
            for key, record in tracker.store.table.scan(0, 1_000)[0]:  # as the timekeeper would
                if not DialogView(key, record).is_live:
                    tracker.store.remove_record(key, tracker.store.table.read_with_cas_token(key)[1])


async def _save_registration(request: Any) -> None:
    request.save()
