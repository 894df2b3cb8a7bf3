"""A test node with a mobile phone that is woken by push notifications."""

from __future__ import annotations

import json
import os
from pathlib import Path

from proxy.constants import FIRST_STREAM_LISTENER_ID, TCP
from proxy.core.local_names import ServerIdentity
from proxy.features.lookups.http_lookup import PUSH_NOTIFICATION_URL_MARKER, HttpLookupClient
from proxy.features.push.wake_up import PushNotifier
from proxy.features.stored_requests.request_store import RequestStore
from proxy.registrar.push import PushRules
from proxy.registrar.rules import RegistrarRules
from proxy.shm.flows import FlowTable, FlowTables
from proxy.shm.location_table import LocationTable
from proxy.sip.address import Address, address_with_transport
from sipherd.testing.fake_worker import Sent, address
from sipherd.testing.policy_kit import PolicyKit
from sipherd.testing.tables import without_descriptor

POLICY = Path(__file__).resolve().parents[3] / "conf" / "routing.py"
TOKEN = ";pn-provider=apns;pn-param=TEAM.org.example.voip;pn-prid=00fc13ad"


class Phones:
    """A proxy with one mobile phone that connects and disconnects over TCP, and UDP desk phones."""

    def __init__(self, directory: Path, rows: int = 100, policy: Path = POLICY) -> None:
        self.kit = PolicyKit(policy)
        self.kit.web.answers[PUSH_NOTIFICATION_URL_MARKER] = (200, b"")
        self.table = without_descriptor(LocationTable.create(str(directory / "waking.table"), rows))
        self.flows = without_descriptor(FlowTable.create(0, 7))
        self.flows.reset()
        self.slot = 0
        self.mobile_address: Address | None = None
        self.prepare(os.getpid())

    def prepare(self, pid: int) -> None:
        """Set up the worker's listeners, flows, stored requests and push support."""
        worker = self.kit.world.worker
        listener = address("192.0.2.100:5060")
        worker.server_identity = ServerIdentity([listener], (b"example.com",), (address_with_transport(listener, TCP),))
        worker.registrar.rules = RegistrarRules(
            [b"example.com"], push=PushRules((b"apns",), 604_800), expires_jitter=0.0
        )
        worker.open_connection_tables = FlowTables([self.flows])
        worker.features[HttpLookupClient] = self.kit.web
        worker.features[RequestStore] = RequestStore(worker, self.table, pid)
        worker.features[PushNotifier] = PushNotifier(worker, worker.features.get(RequestStore))

    def register(self, token: str = TOKEN, port: int = 0, connects: bool = True, outbound: str = "") -> None:
        """Connect the mobile phone from a new port and register it."""
        self.slot += 1
        if connects:
            source = address(f"203.0.113.9:{40_000 + self.slot}")
            flow = self.flows.add_connection(self.slot, FIRST_STREAM_LISTENER_ID, TCP, False, 0, source.sockaddr)
            self.mobile_address = address_with_transport(source, TCP, flow)
        text = f"""
            REGISTER sip:example.com SIP/2.0
            Via: SIP/2.0/TCP 10.0.0.7:5060;branch=z9hG4bK-r{self.slot}
            Max-Forwards: 70
            From: <sip:bob@example.com>;tag=r
            To: <sip:bob@example.com>
            Call-ID: registration
            CSeq: {self.slot} REGISTER
            Contact: <sip:bob@10.0.0.7:{port or 5060 + self.slot};transport=tcp{token}>{outbound}
            Supported: outbound
            Expires: 604800
            Content-Length: 0
            """
        data = "\r\n".join(line.strip() for line in text.strip().splitlines()) + "\r\n\r\n"
        (response,) = self.kit.world.deliver(data.encode(), self.mobile_address, FIRST_STREAM_LISTENER_ID)
        assert response.message.status == 200

    def sleep(self) -> None:
        """Close the mobile phone's connection."""
        self.flows.mark_connection_closed(self.slot)

    @property
    def stored_request_count(self) -> int:
        """The number of stored requests that are waiting for a phone."""
        return len(self.kit.world.worker.features[RequestStore].list_stored_requests())

    @property
    def pushes(self) -> list[dict[str, str]]:
        """The payloads sent to the push service."""
        return [json.loads(body or b"") for url, body in self.kit.web.asked if url == PUSH_NOTIFICATION_URL_MARKER]

    def sent_to_mobile(self, sent: list[Sent]) -> Sent:
        """Return the only message in `sent` that went to the mobile phone's current connection."""
        (datagram,) = [sent_message for sent_message in sent if sent_message.to == self.mobile_address]
        return datagram


def statuses(sent: list[Sent]) -> list[int]:
    return [datagram.message.status for datagram in sent if not datagram.message.is_request]
