"""`request.verify_caller()`: verdicts, `verstat`, and the workers' certificate cache."""

from __future__ import annotations

import base64
import itertools
import json
import re
from email.utils import formatdate
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from loadtests.machine.shaken_pki import (
    ORIGID,
    build_shaken_passport_claims,
    issue_ca_certificate,
    issue_signer_certificate,
)
from proxy.features.stir_shaken import certificates
from proxy.features.stir_shaken.passport import parse_identity_headers
from proxy.features.stir_shaken.verdict import Verdict
from sipherd.testing.policy_kit import PolicyKit
from tests.support.features.stir_shaken import (
    CALLEE,
    CALLER,
    MOBILE,
    NEXT_HOP,
    OFFICE,
    OUR_SIGNER,
    THEIR_SIGNER,
    THEIR_URL,
    Provider,
    claims_of,
    identities,
    write_settings,
)
from tests.support.sizes import sized

VERIFY = "results.append(await request.verify_caller())"
PASSED, FAILED = ";verstat=TN-Validation-Passed", ";verstat=TN-Validation-Failed"
NOW = 1_700_000_000
CLAIMS = build_shaken_passport_claims(CALLER, CALLEE, NOW)
VALID = THEIR_SIGNER.sign_identity_header(THEIR_URL, CLAIMS)
TOKEN = VALID.partition(";")[0]


@pytest.fixture(scope="module")
def provider(tmp_path_factory) -> Provider:
    return Provider(tmp_path_factory.mktemp("provider"), VERIFY)


def verdict_on(provider: Provider, *identity: str, **call: str) -> Verdict:
    """Place a call, check that it is forwarded whatever the verdict, and return the verdict."""
    assert provider.call(*identity, **call).message.is_request
    return provider.results[-1]


def with_part(index: int, value: object) -> str:
    """Return the valid Identity value with another header, payload or signature."""
    parts = TOKEN.split(".")
    data = value if isinstance(value, bytes) else json.dumps(value).encode()
    parts[index] = base64.urlsafe_b64encode(data).decode().rstrip("=")
    return VALID.replace(TOKEN, ".".join(parts))


def test_verdict_on_a_valid_call(provider):
    verdict = verdict_on(provider, provider.shaken(attest="B"))
    assert verdict == Verdict(200, "B", ORIGID, "567J")
    assert (verdict.ok, bool(verdict), verdict.reason) == (True, True, "OK")


@pytest.mark.parametrize(
    "lines",
    [
        [f'{TOKEN} ; PPT="shaken" ; info=<{THEIR_URL}>;other=1'],
        [THEIR_SIGNER.sign_identity_header(THEIR_URL, CLAIMS, "rcd"), "garbage", VALID],
        [f"{OUR_SIGNER.sign_identity_header(THEIR_URL, CLAIMS)}, {VALID}"],
        [THEIR_SIGNER.sign_identity_header(THEIR_URL, CLAIMS | {"iat": NOW + 60})],
        [THEIR_SIGNER.sign_identity_header(THEIR_URL, CLAIMS | {"iat": NOW - 60})],
        [THEIR_SIGNER.sign_identity_header(THEIR_URL, CLAIMS | {"dest": {"tn": [OFFICE, f"+{CALLEE}"]}})],
    ],
    ids=["parameter spelling", "other types", "one line", "early", "late", "several dest"],
)
def test_valid_forms_are_accepted(provider, lines):
    assert verdict_on(provider, *lines, Date="Sat, 13 Nov 2010 23:29:00 GMT").ok


def test_compact_header_name_is_accepted(provider):
    assert verdict_on(provider, y=VALID).ok


@pytest.mark.parametrize(
    ("changes", "status", "detail"),
    [
        ({"iat": NOW - 61}, 403, "iat is more than 60 seconds"),
        ({"iat": NOW + 61}, 403, "iat is more than 60 seconds"),
        ({"orig": {"tn": OFFICE}}, 438, "orig is not the calling number"),
        ({"dest": {"tn": [OFFICE]}}, 438, "dest is not the called number"),
        ({"orig": {"tn": [CALLER]}}, 438, "the orig claim"),
        ({"orig": CALLER}, 438, "the orig claim"),
        ({"dest": {"tn": []}}, 438, "the dest claim"),
        ({"dest": {"tn": [None]}}, 438, "the dest claim"),
        ({"attest": "AB"}, 438, "the attest claim"),
        ({"attest": ["A"]}, 438, "the attest claim"),
        ({"origid": "a\r\nb"}, 438, "the origid claim"),
        ({"iat": str(NOW)}, 438, "the iat claim"),
        ({"signer": OUR_SIGNER}, 438, "the signature of the shaken PASSporT is wrong"),
        ({"url": "https://cr.example.net/missing.pem"}, 436, "cannot be fetched"),
    ],
)
def test_wrong_claims_fail(provider, changes, status, detail):
    verdict = verdict_on(provider, provider.shaken(**changes))
    assert (verdict.status, verdict.ok, bool(verdict)) == (status, False, False)
    assert detail in verdict.detail
    assert (verdict.attest, verdict.origid, verdict.provider) == ("", "", "")


MALFORMED = {
    "unknown type only": (THEIR_SIGNER.sign_identity_header(THEIR_URL, CLAIMS, "rcd"), 428),
    "no semicolon": (TOKEN, 438),
    "not a token": ("garbage", 438),
    "compact form": (re.sub(r"^[^.]*\.[^.]*", ".", VALID), 438),
    "no info": (f"{TOKEN};alg=ES256;ppt=shaken", 436),
    "info differs from x5u": (VALID.replace("567J.pem>", "other.pem>"), 436),
    "other alg parameter": (VALID.replace("alg=ES256", "alg=RS256"), 437),
    "alg none": (with_part(0, {"alg": "none", "ppt": "shaken", "x5u": THEIR_URL}), 437),
    "other typ": (THEIR_SIGNER.sign_identity_header(THEIR_URL, CLAIMS, typ="JWT"), 438),
    "other ppt inside": (VALID.replace("ppt=shaken", "ppt=div"), 438),
    "changed payload": (with_part(1, CLAIMS | {"attest": "B"}), 438),
    "payload is a list": (with_part(1, []), 438),
    "payload is nested deeply": (with_part(1, b"[" * 2_000), 438),
    "zero signature": (with_part(2, bytes(64)), 438),
    "long signature": (with_part(2, bytes(range(70))), 438),
}


@pytest.mark.parametrize("case", MALFORMED)
def test_malformed_identity_fails(provider, case):
    identity, status = MALFORMED[case]
    assert verdict_on(provider, identity).status == status


@settings(max_examples=sized(60, full=200), deadline=None)
@given(st.integers(0, len(VALID)), st.integers(0, 8), st.binary(max_size=4))
def test_parser_reports_any_damage_without_raising(position, length, insertion):
    value = VALID.encode()
    passports, errors = parse_identity_headers([value[:position] + insertion + value[position + length :]])
    assert {error.status for error in errors} <= {436, 437, 438}
    assert all(passport.certificate_url == THEIR_URL for passport in passports)


def test_chain_of_div_passports_is_verified(provider):
    first, second = provider.div(CALLEE, OFFICE), provider.div(OFFICE, MOBILE)
    mobile = f"sip:+{MOBILE}@{NEXT_HOP}"
    assert verdict_on(provider, second, VALID, first, uri=mobile).attest == "A"
    assert verdict_on(provider, VALID, first, second, uri=mobile, to=mobile).ok
    assert "dest is not" in verdict_on(provider, VALID, first, to=mobile).detail
    assert "was not called" in verdict_on(provider, VALID, second, to=mobile).detail
    forged = provider.div(CALLEE, MOBILE, OUR_SIGNER)
    assert "div PASSporT is wrong" in verdict_on(provider, VALID, forged, uri=mobile).detail
    assert verdict_on(provider, first).status == 428


@pytest.mark.parametrize(
    ("asserted", "expected"),
    [
        (f"<tel:+{CALLER}>", f"<tel:+{CALLER}{PASSED}>"),
        (f"sip:+{CALLER}@a.example", f"<sip:+{CALLER}@a.example{PASSED}>"),
        (f"<sip:{CALLER}@a.example;user=phone>", f"<sip:{CALLER}{PASSED}@a.example;user=phone>"),
        (f"<tel:+{CALLER}{FAILED}>", f"<tel:+{CALLER}{PASSED}>"),
        (
            f'"A, B" <tel:+{CALLER}>, <sip:+{OFFICE}@a.example{PASSED}>',
            f'"A, B" <tel:+{CALLER}{PASSED}>, <sip:+{OFFICE}@a.example>',
        ),
    ],
)
def test_verstat_is_added_to_the_verified_asserted_identity(provider, asserted, expected):
    anonymous = "sip:anonymous@anonymous.invalid"
    invite = provider.call(VALID, caller=anonymous, P_Asserted_Identity=asserted)
    assert invite.message.named(b"P-Asserted-Identity") == [expected.encode()]
    assert invite.message.from_uri.decode() == anonymous


@pytest.mark.parametrize(
    "sender",
    [
        f"<sip:1@a.example{PASSED}>;tag=1",
        f"<sip:1{PASSED}@a.example{PASSED.upper()}>;tag=1",
        "<sip:1@a.example;%76ers%54at=TN-Validation-Passed>;tag=1",
        "<sip:1%3Bverstat%3DTN-Validation-Passed@a.example>;tag=1",
        '<sip:1@a.example> ; verstat = "TN-Validation-Passed";tag=1',
    ],
)
def test_received_verstat_is_removed(provider, sender):
    invite = provider.call(From=sender, Remote_Party_ID=f"<tel:1{PASSED}>")
    assert invite.header("From") == "<sip:1@a.example;verstat=No-TN-Validation>;tag=1"
    assert invite.header("Remote-Party-ID") == "<tel:1>"
    assert (provider.results[-1].status, provider.results[-1].reason) == (428, "Use Identity Header")


@pytest.mark.parametrize("display", ['"open ', '"\\\x01" ', '"' + '\\"' * 2_000], ids=len)
def test_malformed_asserted_identity_cannot_hide_a_verstat(provider, display):
    invite = provider.call(P_Asserted_Identity=f"{display}<tel:1{PASSED}>")
    assert PASSED.encode() not in invite.data
    assert invite.message.is_request


def test_caller_gets_its_own_from_back(provider):
    sender = f'"Overstate; Inc" <sip:+{OFFICE}@a.example>;tag=1'
    invite = provider.call(VALID, From=sender)
    assert invite.header("From") == sender.replace(">", f"{FAILED}>")
    assert provider.kit.answer(invite, 200)[-1].header("From") == sender


def test_policy_can_normalize_numbers_before_verifying(tmp_path):
    steps = f'request.change_from(user="+{CALLER}")\nrequest.change_to(user="+{CALLEE}")\n{VERIFY}'
    national = {"caller": f"sip:{CALLER[1:]}@a.example", "to": f"sip:{CALLEE[1:]}@example.com"}
    assert verdict_on(Provider(tmp_path, steps), VALID, **national).ok


def test_worker_caches_valid_certificates_only_and_is_bounded(tmp_path, monkeypatch):
    monkeypatch.setattr(certificates, "MAX_CACHED_CERTIFICATES", 2)
    provider = Provider(tmp_path, VERIFY)
    untrusted = issue_signer_certificate("666X", issue_ca_certificate("Root"))
    parties = {"a": THEIR_SIGNER, "b": THEIR_SIGNER, "c": THEIR_SIGNER, "x": untrusted}
    for name in "aabacabxx":
        url = f"https://cr.example.net/{name}"
        provider.kit.web.answers[url] = (200, parties[name].chain_pem)
        verdict = verdict_on(provider, provider.shaken(parties[name], url))
        assert verdict.status == (437 if name == "x" else 200)
    assert "".join(url[-1] for url, _ in provider.kit.web.asked) == "abcbxx"
    verdict_on(provider)
    counts = [provider.kit.count(f"sipherd:stir_{n}") for n in ("verified", "failed", "unsigned")]
    assert counts == [7, 2, 1]


def test_cached_credential_expires(tmp_path):
    provider = Provider(tmp_path, VERIFY)
    assert verdict_on(provider, VALID).ok
    provider.kit.advance(THEIR_SIGNER.certificate.not_valid_after_utc.timestamp() - NOW)
    provider.kit.web.answers.clear()
    assert verdict_on(provider, provider.shaken()).status == 436


def test_cdr_has_the_verdict(tmp_path):
    provider = Provider(tmp_path, f"{VERIFY}\nrequest.relay()\ndialogs.append(world.worker.running_policy.dialog)")
    provider.call(VALID)
    assert provider.cdr() == {"attest": "A", "origid": ORIGID, "verstat": "TN-Validation-Passed"}
    provider.call(provider.shaken(OUR_SIGNER))
    assert provider.cdr() == {"attest": "", "origid": "", "verstat": "TN-Validation-Failed"}


def test_examples_in_the_manual(tmp_path):
    page = (Path(__file__).parents[4] / "docs" / "stir-shaken.md").read_text()
    functions = "\n".join(re.findall(r"(?ms)^```python\n(.*?)^```", page))
    (tmp_path / "policy.py").write_text(
        f"{functions}\n@sipherd.on_request('INVITE')\nasync def route(request):\n"
        "    name = request.headers['Subject']\n"
        f"    arguments = {{'call_out': [{{'+{CALLER}'}}], 'retarget': ['+{MOBILE}']}}\n"
        "    await globals()[name](request, *arguments.get(name, []))\n"
    )
    kit = PolicyKit(settings=write_settings(tmp_path))
    kit.web.answers[THEIR_URL] = (200, THEIR_SIGNER.chain_pem)
    kit.register(f"sip:+{CALLEE}@example.com", "sip:desk@192.0.2.2:5060")

    def call(function: str, caller: str = CALLER, **headers: str):
        uri, headers = f"sip:+{CALLEE}@example.com", {"Subject": function, **headers}
        return kit.request("INVITE", uri, caller=f"sip:+{caller}@example.com", headers=headers)[-1]

    for caller, level in ((CALLER, "A"), (OFFICE, "B")):
        (identity,) = identities(call("call_out", caller, Identity=VALID))
        assert claims_of(identity)["attest"] == level
    assert PASSED in call("call_in", Identity=VALID).header("From")
    assert call("call_in").line.startswith("INVITE sip:desk@")
    assert call("call_in", OFFICE, Identity=VALID).line == "438 Invalid Identity Header"
    assert claims_of(identities(call("retarget", Identity=VALID))[0])["div"] == {"tn": CALLEE}
    date = formatdate(usegmt=True)
    for identity, sent_at, line in (
        (VALID, date, "INVITE"),
        (VALID, "Tue, 22 Sep 2150 23:29:00 GMT", "403"),
        (VALID, "yesterday", "403"),
        (VALID.replace(";alg=ES256", ""), date, "437"),
        (VALID + ";other=1", date, "438"),
    ):
        assert call("call_in_strict", Identity=identity, Date=sent_at).line.startswith(line)
    kit.register("sip:911@example.com", "sip:psap@192.0.2.3:5060")
    for function in ("call_in", "call_in_strict"):
        sent = kit.request("INVITE", "sip:911@example.com", headers={"Subject": function, "Identity": VALID})
        assert sent[-1].line.startswith("INVITE sip:psap@")
    assert kit.count("sipherd:policy_errors") == 0


@pytest.mark.parametrize("path", [(MOBILE,), (OFFICE, MOBILE), (OFFICE, CALLEE), (OFFICE, CALLEE, MOBILE)])
def test_chain_verifies_only_for_its_last_number(provider, path):
    diversions = [provider.div(*step) for step in itertools.pairwise((CALLEE, *path))]
    for lines, number in itertools.product(itertools.permutations(diversions), (CALLEE, OFFICE, MOBILE, CALLER)):
        assert verdict_on(provider, VALID, *lines, uri=f"sip:{number[1:]}@{NEXT_HOP}").ok == (number == path[-1])


@pytest.mark.parametrize("original_age", [-61, 0, 61, 10_800, 10_801])
@pytest.mark.parametrize("div_age", [-61, 60, 61])
def test_only_the_outermost_passport_must_be_fresh(provider, original_age, div_age):
    lines = provider.shaken(iat=NOW - original_age), provider.div(CALLEE, MOBILE, iat=NOW - div_age)
    status = verdict_on(provider, *lines, uri=f"sip:+{MOBILE}@{NEXT_HOP}").status
    assert status == (200 if div_age == 60 and 0 <= original_age <= 10_800 else 403)


@pytest.mark.parametrize(
    "dest", [{"uri": ["urn:service:sos"]}, {"tn": ["911"]}, {"tn": [], "uri": ["URN:service:sos"]}]
)
@pytest.mark.parametrize("uri", ["urn:service:sos", "urn:service:sos.fire", "sip:911@example.com", f"tel:+{CALLEE}"])
def test_emergency_passport_verifies_only_for_emergency_calls(provider, dest, uri):
    provider.call(provider.shaken(dest=dest), uri=uri, to=uri)
    assert provider.results[-1].status == (438 if CALLEE in uri else 200)


@pytest.mark.parametrize("level", "ABC")
@pytest.mark.parametrize("change", [f'user="0{CALLER[1:]}"', f'uri="tel:+{CALLER}"', 'name="A"', f'user="{OFFICE}"'])
def test_verstat_follows_the_verified_number_and_passes_only_level_a(tmp_path, level, change):
    provider = Provider(tmp_path, f"{VERIFY}\nrequest.change_from({change})")
    sender = provider.call(provider.shaken(attest=level), caller=f"sip:+{CALLER}@a.example;user=phone").header("From")
    expected = PASSED if level == "A" and OFFICE not in change else ";verstat=No-TN-Validation"
    assert re.findall(r";verstat=[\w-]+", sender) == [expected]


@pytest.mark.parametrize("mode", ["", "request.hide_topology()"])
@pytest.mark.parametrize("is_signed_here", [False, True])
@pytest.mark.parametrize("withheld_by", ["caller", "policy"])
def test_phone_gets_verstat_but_no_withheld_number(tmp_path, mode, is_signed_here, withheld_by):
    anonymous = "sip:anonymous@anonymous.invalid"
    steps = f'{VERIFY}\nrequest.change_from(uri="{anonymous}")\nrequest.attest("A")\n{mode}'
    provider = Provider(tmp_path, f"{steps}\nrequest.relay(request.lookup() or None)")
    provider.kit.register(f"sip:+{CALLEE}@example.com", "sip:desk@192.0.2.2:5060")
    privacy = {"caller": anonymous, "Privacy": "id", "P_Asserted_Identity": f"<tel:+{CALLER}>"}
    lines, call = [] if is_signed_here else [VALID], privacy if withheld_by == "caller" else {}
    invite = provider.call(*lines, uri=f"sip:+{CALLEE}@example.com", **call)
    assert invite.line.startswith("INVITE sip:desk@")
    assert (identities(invite), invite.message.named(b"P-Asserted-Identity")) == ([], [])
    assert (";verstat=No-TN-Validation" if is_signed_here else PASSED) in invite.header("From")
    assert len(identities(provider.call(*lines, **privacy))) == 1  # a carrier gets it
