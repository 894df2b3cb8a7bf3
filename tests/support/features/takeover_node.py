"""A simulated node for tests of takeovers: its worker can crash, and its virtual IP can move."""

from __future__ import annotations

from pathlib import Path

from proxy.api.public.accounts import SettingsReader
from proxy.dialog.encoding.decoded import DialogRecord
from proxy.dialog.encoding.record import dialog_key
from proxy.dialog.rules import DialogTrackingSettings
from proxy.features.access.sender_check import DefaultChecks
from proxy.features.auth.authentication import Authentication
from proxy.features.auth.directory import UserDirectory
from proxy.features.dialog_tracking.failover.takeover import CallSetupFailover
from proxy.features.dialog_tracking.failover.virtual_ip import VirtualIpWatcher
from proxy.shm.shared_cluster_state import SharedClusterState
from sipherd.testing.fake_worker import Sent, address
from sipherd.testing.policy_kit import PolicyKit
from sipherd.testing.tables import without_descriptor
from tests.support.features.gateway_calls import TRUNK, requests

POLICY = """
import sipherd

@sipherd.on_request("INVITE")
async def call(request):
    if "X-Auth" in request.headers and not await request.authorize():
        return
    if "X-Limit" in request.headers and not request.join_profile("caller", "alice", limit=2):
        request.reply(486)
        return
    if "X-Hide" in request.headers:
        request.hide_topology(call_id=True)
    if request.uri.user.startswith("+"):
        if not (await request.relay_to("trunk")).ok:
            await request.relay_to("voicemail")
    elif request.uri.user == "strict" and not request.lookup():
        request.reply(404)
    elif "X-Direct" in request.headers:
        await request.relay(request.lookup(), timeout=20)
    elif not (await request.follow_redirect(await request.relay(request.lookup(), timeout=20))).ok:
        await request.relay_to("voicemail")
"""
NORTH, SOUTH, VOICEMAIL, BOB = "192.0.2.50", "192.0.2.51", "192.0.2.60", "192.0.2.2"
VIRTUAL_IP = b"192.0.2.100"


class Node(PolicyKit):
    """A simulated proxy whose worker can be replaced, and whose virtual IP can move."""

    def __init__(self, directory: Path, policy: str = POLICY, has_default_checks: bool = False) -> None:
        self._has_default_checks = has_default_checks
        (directory / "routing.py").write_text(policy)
        voicemail = {"members": {"box": {"uri": f"sip:{VOICEMAIL}"}}}
        super().__init__(
            directory / "routing.py",
            domains=["example.com"],
            listeners=["192.0.2.100:5060"],
            users={"alice": "secret", "bob": "secret"},
            profiles=["caller"],
            gateways={**TRUNK, "voicemail": voicemail},
        )
        self.world.streams = (address("192.0.2.100:5060;transport=tcp"),)
        self.register("sip:bob@example.com", f"sip:bob@{BOB}")
        self.cluster = without_descriptor(SharedClusterState.create(None, 1, ["vip"]))
        self.cluster.set_sharing_tag_state(b"vip", 1, True)
        self.world.cluster = self.cluster
        self._replace_worker(pid=100)

    def _replace_worker(self, pid: int) -> None:
        old = self.world.worker.features
        self.world.start_worker()
        if not self._has_default_checks:  # so that a call needs no credentials unless it has X-Auth
            self.world.worker.features[DefaultChecks] = None
        for kind in (Authentication, UserDirectory, SettingsReader):
            if kind in old:
                self.world.worker.features[kind] = old[kind]
        core = self.world.core
        self.takeover = CallSetupFailover(core, pid)
        self.takeover.dialog_store.rules = DialogTrackingSettings(default_sharing_tag=b"vip", replicated=True)
        self.watcher = self.takeover.virtual_ip_watcher = VirtualIpWatcher(
            core, self.cluster, {b"vip": VIRTUAL_IP}, self.takeover.resume_orphaned_calls
        )

    def crash(self, resumes: bool = True) -> list[Sent]:
        """Replace the worker, and return what the new one sends at its start."""
        self._replace_worker(self.takeover.own_node_and_pid[1] + 1)
        if resumes:
            self.takeover.resume_orphaned_calls()
        return self.advance(0)

    def repeat_follow_up(self, answer: Sent, method: str) -> list[Sent]:
        """Retransmit the request of the last call of `follow_up`, which must have had the same arguments."""
        self._request_serial -= 1
        return self.follow_up(answer, method)

    def set_active(self, *states: bool) -> list[Sent]:
        """Move the virtual IP once per state before the worker notices; return what it sends."""
        for active in states:
            self.cluster.set_sharing_tag_state(b"vip", self.cluster.version_of_sharing_tag(b"vip") + 1, active)
        self.watcher.poll()
        return self.advance(0)

    def tick(self) -> list[Sent]:
        self.takeover.tick()
        return self.advance(0)

    def dial(self, user: str, **headers: str) -> Sent:
        names = {"X-" + name: value for name, value in headers.items()}
        sent = self.request("INVITE", f"sip:{user}@example.com", headers=names, password="secret")
        invite = self._sent_invites[-1][0]
        self.key = dialog_key(invite.call_id, invite.from_tag)
        return requests(sent)[0]

    def ring(self, user: str, **headers: str) -> Sent:
        invite = self.dial(user, **headers)
        self.answer(invite, 180)
        return invite

    @property
    def dialog(self):
        return self.takeover.call_tracker.dialog_tracker.get_dialog(self.key)

    @property
    def record(self) -> DialogRecord:
        return self.dialog.record()


def summary(sent: list[Sent]) -> list[str]:
    """Return "METHOD host" for each request and the status of each response other than 100."""
    return [
        f"{datagram.message.method} {datagram.to.host.decode()}"
        if datagram.message.is_request
        else str(datagram.message.status)
        for datagram in sent
        if datagram.message.status != 100
    ]
