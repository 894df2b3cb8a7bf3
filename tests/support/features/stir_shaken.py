"""A simulated provider that signs and verifies, and the PKI that these tests share."""

from __future__ import annotations

import textwrap
from pathlib import Path
from typing import Any

import jwt

from loadtests.machine.shaken_pki import (
    CertificateWithKey,
    build_shaken_passport_claims,
    issue_ca_certificate,
    issue_signer_certificate,
    pyjwt_key,
)
from proxy.dialog.billing.call_detail import build_cdr
from sipherd.testing.fake_worker import Sent
from sipherd.testing.policy_kit import PolicyKit

ROOT = issue_ca_certificate("Root")
INTERMEDIATE = issue_ca_certificate("Intermediate", ROOT)
OUR_SIGNER, THEIR_SIGNER = (
    issue_signer_certificate("1234", INTERMEDIATE),
    issue_signer_certificate("567J", INTERMEDIATE),
)
OUR_URL, THEIR_URL = "https://cr.example.com/1234.pem", "https://cr.example.net/567J.pem"
CALLER, CALLEE, MOBILE, OFFICE = "12155551212", "12125551213", "13015550100", "14155550199"
NEXT_HOP = "192.0.2.50"
SETTINGS = f"""
[node]
protected_mode = false
domains = ["example.com"]
[listen]
udp = ["192.0.2.100:5060"]
[routing]
script = "policy.py"
[dialog]
enabled = true
[gateways.carriers.members]
north = {{ uri = "sip:{NEXT_HOP}" }}
[stir]
key = "shaken.key"
certificate_url = "{OUR_URL}"
authorities = "sti-ca.pem"
"""
POLICY = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request):
    if request.in_dialog:
        request.relay()
        return
    request.record_route()
{steps}
    state = world.worker.running_policy
    if state.fork is None and not state.final_status:
        request.relay()

results = []
dialogs = []
"""


def write_settings(directory: Path, more: str = "") -> Path:
    """Write the configuration file with its key and authorities, and return its path."""
    (directory / "shaken.key").write_bytes(OUR_SIGNER.key_pem)
    (directory / "sti-ca.pem").write_bytes(ROOT.chain_pem)
    (directory / "policy.py").touch()
    (directory / "s.toml").write_text(SETTINGS + more)
    return directory / "s.toml"


def claims_of(identity: str, signer: CertificateWithKey = OUR_SIGNER) -> dict[str, Any]:
    """Verify an Identity value's signature with PyJWT, and return its claims."""
    token = identity.partition(";")[0]
    return jwt.decode(token, pyjwt_key(signer.key.public_key(), "ES256"), ["ES256"], {"verify_iat": False})


def identities(sent: Sent) -> list[str]:
    """Return the Identity values of a forwarded request."""
    return [value.decode() for value in sent.message.named(b"Identity")]


class Provider:
    """A proxy whose policy runs `steps` for each initial request, and then relays it."""

    def __init__(self, directory: Path, steps: str, settings: str = "") -> None:
        steps = textwrap.indent(textwrap.dedent(steps), "    ")
        (directory / "policy.py").write_text(POLICY.format(steps=steps))
        self.kit = PolicyKit(settings=write_settings(directory, settings))
        self.kit.web.answers[OUR_URL] = (200, OUR_SIGNER.chain_pem)
        self.kit.web.answers[THEIR_URL] = (200, THEIR_SIGNER.chain_pem)
        self.globals = self.kit.world.script.namespace
        self.globals["world"] = self.kit.world
        self.results: list[Any] = self.globals["results"]

    @property
    def now(self) -> int:
        return self.kit.world.worker.wall

    def shaken(self, signer: CertificateWithKey = THEIR_SIGNER, url: str = THEIR_URL, **changes: Any) -> str:
        """Return another provider's Identity value for the default call."""
        return signer.sign_identity_header(url, build_shaken_passport_claims(CALLER, CALLEE, self.now) | changes)

    def div(self, old: str, new: str, signer: CertificateWithKey = THEIR_SIGNER, **changes: Any) -> str:
        """Return another provider's Identity value for forwarding the default call."""
        numbers = {"orig": {"tn": CALLER}, "div": {"tn": old}, "dest": {"tn": [new]}}
        return signer.sign_identity_header(THEIR_URL, {"iat": self.now, **numbers, **changes}, "div")

    def call(
        self,
        *identity: str,
        caller: str = f"sip:+{CALLER}@example.net",
        to: str = f"sip:+{CALLEE}@example.com",
        uri: str = f"sip:+{CALLEE}@{NEXT_HOP}",
        method: str = "INVITE",
        **headers: str,
    ) -> Sent:
        """Send a request and return the last message that the proxy sent."""
        lines = {name.replace("_", "-"): value for name, value in headers.items()}
        if identity:
            lines["Identity"] = "\r\nIdentity: ".join(identity)
        sent = self.kit.request(method, uri, caller=caller, to=to, headers=lines)
        assert self.kit.count("sipherd:policy_errors") == 0, self.kit.log
        return sent[-1]

    def cdr(self) -> dict[str, object]:
        """Return the STIR/SHAKEN fields of the CDR for the policy's last `dialogs` entry."""
        tracker = self.kit.world.worker.dialog_tracker
        assert tracker is not None
        cdr = build_cdr(tracker.get_dialog(self.globals["dialogs"][-1].key).record())
        return {name: cdr[name] for name in ("attest", "origid", "verstat") if name in cdr}
