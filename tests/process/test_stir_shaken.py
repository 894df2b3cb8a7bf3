"""STIR/SHAKEN in a running server, and in both directions against Debian's `secsipidx`."""

from __future__ import annotations

import json
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from loadtests.machine.shaken_pki import (
    ORIGID,
    CertificateRepository,
    build_revocation_list,
    build_shaken_passport_claims,
)
from loadtests.phones.phone import Phone
from tests.support.features.stir_shaken import CALLEE, CALLER, INTERMEDIATE, OUR_SIGNER, ROOT, THEIR_SIGNER, claims_of
from tests.support.servers.process_harness import SETTINGS, wait_for

pytestmark = pytest.mark.compiled

POLICY = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request):
    request.create_dialog()
    if "Identity" in request.headers:
        verdict = await request.verify_caller()
        request.reply(603, f"{verdict.status} {verdict.provider or verdict.detail}")
    else:
        request.attest("A")
        request.relay()
"""
STIR = """
[dialog]
enabled = true
capacity = 1000
cdr_file = "cdr.jsonl"
[stir]
key = "shaken.key"
certificate_url = "{url}"
authorities = "sti-ca.pem"
revoked = "sti-pa.crl"
timeout_seconds = 5
repositories = ["127.0.0.1"]
"""


class Node:
    """A running server, its certificate repository, and a phone that is caller and callee."""

    def __init__(self, make_server, repository: CertificateRepository) -> None:
        self.repository = repository
        self.our_url = repository.publish("/ours.pem", OUR_SIGNER.chain_pem)
        self.their_url = repository.publish("/theirs.pem", THEIR_SIGNER.chain_pem)
        self.server = make_server(SETTINGS + STIR.format(url=self.our_url), "sip", POLICY)
        self.directory: Path = self.server.directory
        (self.directory / "shaken.key").write_bytes(OUR_SIGNER.key_pem)
        (self.directory / "sti-ca.pem").write_bytes(ROOT.chain_pem)
        (self.directory / "sti-pa.crl").write_bytes(build_revocation_list(ROOT))
        self.server.start()
        self.phone = Phone(f"+{CALLER}", ("127.0.0.1", self.server.port))

    def downloads(self) -> list[str]:
        """Return the paths that were fetched, except for the periodic check of our own certificate."""
        return [path for _, path in self.repository.requested_hosts_and_paths if path != "/ours.pem"]

    def their_identity(self, url: str = "") -> str:
        return THEIR_SIGNER.sign_identity_header(
            url or self.their_url, build_shaken_passport_claims(CALLER, CALLEE, time.time())
        )

    def send_call(self, identity: str = "") -> str:
        header = f"Identity: {identity}\r\n" if identity else ""
        invite = self.phone.build_invite(f"sip:+{CALLEE}@{self.phone.address}", header, "")
        self.phone.send(invite)
        return invite

    def finish(self, *invites: str) -> list[str]:
        """Acknowledge the final response to each INVITE, and return their reason phrases."""
        waiting, phrases = list(invites), []
        while waiting:
            final = self.phone.receive_final_response("INVITE")
            for invite in [each for each in waiting if f" {final.get('Call-ID')}\r" in each]:
                waiting.remove(invite)
                self.phone.send_ack_for_failure(invite, final)
                phrases.append(final.data.split(b"\r\n")[0].decode().split(" ", 2)[2])
        return phrases

    def verify(self, identity: str) -> str:
        return self.finish(self.send_call(identity))[0]

    def sign(self) -> str:
        invite = self.send_call()
        signed = self.phone.receive_matching(lambda packet: packet.method == "INVITE" and not packet.status)
        assert signed is not None
        self.phone.respond(signed, 486, "Busy Here")
        self.finish(invite)
        return signed.get("Identity")


@pytest.fixture
def node(make_server) -> Iterator[Node]:
    with CertificateRepository() as repository:
        node = Node(make_server, repository)
        with node.phone:
            yield node
        assert node.server.stop() == 0
        assert "Traceback" not in node.server.log


def test_workers_share_one_download_and_the_cdr_has_the_results(node):
    node.repository.is_responding.clear()
    invites = [node.send_call(node.their_identity()) for _ in range(12)]
    wait_for(node.downloads)
    origid = claims_of(node.sign())["origid"]  # other calls do not wait for the download
    node.repository.is_responding.set()
    assert node.finish(*invites) == ["200 567J"] * 12
    assert node.verify(node.their_identity()) == "200 567J"
    assert node.downloads() == ["/theirs.pem"]

    cdr_file = node.directory / "cdr.jsonl"
    wait_for(lambda: cdr_file.exists() and cdr_file.read_text().count("\n") == 14)
    cdrs = map(json.loads, cdr_file.read_text().splitlines())
    assert {(cdr["attest"], cdr["origid"], cdr["verstat"]) for cdr in cdrs} == {
        ("A", origid, ""),
        ("A", ORIGID, "TN-Validation-Passed"),
    }
    missing = node.their_identity(node.their_url + "x")
    assert node.verify(missing).endswith("HTTP status 404")
    unlisted = node.their_url.replace("127.0.0.1", "localhost")
    assert node.verify(node.their_identity(unlisted)).endswith("the URL is not https")
    statistics = node.server.ctl("get_statistics", "sipherd:")
    names = ("signed", "verified", "failed", "certificate_fetches", "certificate_failures")
    assert [statistics[f"sipherd:stir_{name}"] for name in names] == [1, 13, 2, 3, 2]


def test_reload_applies_a_new_key_and_revocation_list(node):
    assert {node.verify(node.their_identity()) for _ in range(9)} == {"200 567J"}
    (node.directory / "shaken.key").write_text("damaged")
    node.server.signal(signal.SIGHUP)
    wait_for(lambda: "contains no valid private key" in node.server.log)
    assert claims_of(node.sign(), OUR_SIGNER)["attest"] == "A"

    (node.directory / "shaken.key").write_bytes(THEIR_SIGNER.key_pem)
    (node.directory / "sti-pa.crl").write_bytes(build_revocation_list(INTERMEDIATE, THEIR_SIGNER))
    node.server.signal(signal.SIGHUP)
    wait_for(lambda: "changed=stir.key,stir.revoked" in node.server.log)
    wait_for(lambda: node.server.revisions() == {2})
    verdicts = {node.verify(node.their_identity()) for _ in range(9)}
    assert verdicts == {"437 the certificate or one of its issuers is revoked"}
    assert claims_of(node.sign(), THEIR_SIGNER)["attest"] == "A"
    wait_for(lambda: "does not match [stir] key" in node.server.log)


def test_new_certificate_at_the_same_url_and_the_cache_commands(node):
    def verdicts(signer) -> set[str]:
        claims = build_shaken_passport_claims(CALLER, CALLEE, time.time())
        return {node.verify(signer.sign_identity_header(node.their_url, claims))[:8] for _ in range(9)}

    assert verdicts(THEIR_SIGNER) == {"200 567J"}
    node.repository.publish("/theirs.pem", OUR_SIGNER.chain_pem)
    assert (verdicts(OUR_SIGNER), verdicts(THEIR_SIGNER)) == ({"200 1234"}, {"438 the "})
    assert len(node.downloads()) == 2
    (entry,) = node.server.ctl("stir_cache")["Certificates"]
    assert (entry["url"], entry["status"], entry["provider"]) == (node.their_url, 200, "1234")
    del node.repository.files["/theirs.pem"]
    assert node.server.ctl("stir_cache_clear", node.their_url) == "OK"
    assert node.server.ctl("stir_cache") == {"Certificates": []}
    assert verdicts(OUR_SIGNER) == {"436 the "}


@pytest.mark.skipif(not shutil.which("secsipidx"), reason="secsipidx is not installed")
def test_secsipidx_and_sipherd_accept_each_other(node):
    def secsipidx(*arguments: object) -> subprocess.CompletedProcess[str]:
        command = ["secsipidx", *map(str, arguments)]
        return subprocess.run(command, cwd=node.directory, capture_output=True, text=True, timeout=60)

    check = ("-check", "-expire", 60, "-cert-verify", 5, "-ca-file", "sti-ca.pem", "-p", "ours.pem")
    our_identity = node.sign()
    for party, result in ((OUR_SIGNER, "ok"), (THEIR_SIGNER, "not-ok")):
        (node.directory / "ours.pem").write_bytes(party.chain_pem)
        checked = secsipidx(*check, "-identity", our_identity)
        assert checked.stdout.split()[-1] == result, checked

    (node.directory / "theirs.key").write_bytes(THEIR_SIGNER.key_pem)
    sign = ("-sign-full", "-k", "theirs.key", "-x5u", node.their_url, "-a", "B", "-d", CALLEE, "-o")
    assert node.verify(secsipidx(*sign, CALLER).stdout.strip()) == "200 567J"
    assert node.verify(secsipidx(*sign, CALLEE).stdout.strip()).startswith("438 orig")
