"""Chain and revocation checks, and the `[stir]` settings with their files."""

from __future__ import annotations

import itertools
import pickle
import subprocess
import sys
import textwrap
import time
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PrivateFormat

from loadtests.machine.shaken_pki import (
    TN_AUTH_LIST,
    CertificateWithKey,
    build_key_usage,
    build_revocation_list,
    encode_tn_auth_list,
    encode_with_null_parameter,
    issue_ca_certificate,
    issue_certificate,
    issue_signer_certificate,
)
from proxy.errors import ConfigError
from tests.support.features.stir_shaken import INTERMEDIATE, OUR_SIGNER, ROOT, THEIR_SIGNER, write_settings
from tests.support.policy_text import EVERY_REQUEST
from workers.settings import reloadable
from workers.settings.file import load_config
from workers.settings.stir_files import load_certificates, load_crls, load_signing_key
from workers.settings.stir_trust import TrustStore
from workers.settings.stir_warnings import find_signing_certificate_warnings, find_stir_config_warnings

ADMINISTRATOR = issue_ca_certificate("Policy Administrator")
CODE = encode_tn_auth_list("1234")
REVOKED = 'revoked = "sti-pa.crl"\n'


def trust_store(directory: Path, crl: bytes = b"") -> TrustStore:
    (directory / "sti-pa.crl").write_bytes(crl)
    return TrustStore(load_config(write_settings(directory, REVOKED if crl else "")).stir)


def signer_under(*extensions: x509.ExtensionType) -> CertificateWithKey:
    """Return a signer whose issuer has these extensions."""
    return issue_signer_certificate("1234", issue_certificate("Issuer", ROOT, *extensions))


def test_valid_certificate_is_cached_for_a_day_or_until_its_chain_expires(tmp_path):
    store, now = trust_store(tmp_path), time.time()
    result = store.validate_certificate_chain(THEIR_SIGNER.chain_pem, now)
    assert (result.status, result.service_provider_code, result.expires_at) == (200, "567J", now + 86_400)
    expiring = issue_ca_certificate("Expiring", ROOT, days=(-1, 0.5))
    result = store.validate_certificate_chain(issue_signer_certificate("1234", expiring).chain_pem, now)
    assert result.expires_at == expiring.certificate.not_valid_after_utc.timestamp()
    for issuer, status in ((expiring, 437), (issue_ca_certificate("Later", ROOT, days=(0.5, 9)), 200)):
        chain = issue_signer_certificate("1234", issuer).chain_pem
        assert store.validate_certificate_chain(chain, now + 86_400).status == status


def test_minimal_certificates_are_accepted(tmp_path):
    minimal = issue_certificate("Signer", issue_certificate("Issuer", ROOT, x509.BasicConstraints(True, 0)), CODE)
    assert trust_store(tmp_path).validate_certificate_chain(minimal.chain_pem, time.time()).status == 200


NO_CHAIN = "no valid chain"
TWO_CODES = x509.UnrecognizedExtension(TN_AUTH_LIST, b"\x30\x10" + CODE.value[2:] * 2)
UNUSABLE = {
    "expired": (lambda: issue_signer_certificate("1", ROOT, days=(-2, -1)), "has expired"),
    "not valid yet": (lambda: issue_signer_certificate("1", ROOT, days=(1, 2)), "not valid yet"),
    "other root with the same name": (lambda: issue_signer_certificate("1", issue_ca_certificate("Root")), NO_CHAIN),
    "self-signed": (lambda: issue_certificate("Root", None, CODE), NO_CHAIN),
    "missing intermediate": (lambda: CertificateWithKey(OUR_SIGNER.key, OUR_SIGNER.certificate), NO_CHAIN),
    "expired issuer": (
        lambda: issue_signer_certificate("1", issue_ca_certificate("Old", ROOT, days=(-2, -1))),
        NO_CHAIN,
    ),
    "issued by a signer": (lambda: issue_signer_certificate("1", THEIR_SIGNER), NO_CHAIN),
    "issuer is no CA": (lambda: signer_under(x509.BasicConstraints(False, None)), NO_CHAIN),
    "issuer without constraints": (lambda: signer_under(build_key_usage(True)), NO_CHAIN),
    "issuer may not sign": (lambda: signer_under(x509.BasicConstraints(True, None), build_key_usage(False)), NO_CHAIN),
    "path too long": (
        lambda: issue_signer_certificate(
            "1", issue_ca_certificate("B", issue_certificate("A", ROOT, x509.BasicConstraints(True, 0)))
        ),
        NO_CHAIN,
    ),
    "key not for signatures": (
        lambda: issue_certificate("S", ROOT, CODE, build_key_usage(True)),
        "may not be used for signatures",
    ),
    "other curve": (lambda: issue_signer_certificate("1", ROOT, curve=ec.SECP384R1()), "no P-256 key"),
    "no TNAuthList": (lambda: issue_certificate("S", ROOT, build_key_usage(False)), "no TNAuthList"),
    "two provider codes": (lambda: issue_certificate("S", ROOT, TWO_CODES), "exactly one"),
}


@pytest.mark.parametrize("case", UNUSABLE)
def test_unusable_certificate_gets_437(tmp_path, case):
    create, detail = UNUSABLE[case]
    result = trust_store(tmp_path).validate_certificate_chain(create().chain_pem, time.time())
    assert (result.status, result.public_key) == (437, "")
    assert detail in result.detail


@pytest.mark.parametrize("body", [b"", b"<html>", b"\xff\xfe\x00", OUR_SIGNER.chain_pem[:300]])
def test_file_without_a_certificate_gets_436(tmp_path, body):
    assert trust_store(tmp_path).validate_certificate_chain(body, time.time()).status == 436


@pytest.mark.parametrize(
    ("crl", "statuses"),
    [
        (build_revocation_list(INTERMEDIATE, THEIR_SIGNER), [200, 437]),
        (build_revocation_list(ROOT, INTERMEDIATE), [437, 437]),
        (build_revocation_list(ADMINISTRATOR, OUR_SIGNER, THEIR_SIGNER, encoding=Encoding.DER), [437, 437]),
        (build_revocation_list(ROOT) + build_revocation_list(ADMINISTRATOR, OUR_SIGNER, days=-1), [437, 200]),
    ],
    ids=["direct", "intermediate", "indirect", "second list, out of date"],
)
def test_revoked_certificate_gets_437(tmp_path, crl, statuses):
    store = trust_store(tmp_path, crl)
    results = [
        store.validate_certificate_chain(party.chain_pem, time.time()).status for party in (OUR_SIGNER, THEIR_SIGNER)
    ]
    assert results == statuses


def test_same_serial_number_of_another_issuer_is_not_revoked(tmp_path):
    entry = x509.RevokedCertificateBuilder(
        OUR_SIGNER.certificate.serial_number, OUR_SIGNER.certificate.not_valid_before_utc
    ).build()
    (empty,) = load_crls(build_revocation_list(ADMINISTRATOR))
    builder = x509.CertificateRevocationListBuilder(
        empty.issuer, empty.last_update_utc, empty.next_update_utc
    ).add_revoked_certificate(entry)
    crl = builder.sign(ADMINISTRATOR.key, empty.signature_hash_algorithm)
    store = trust_store(tmp_path, crl.public_bytes(Encoding.PEM))
    assert store.validate_certificate_chain(OUR_SIGNER.chain_pem, time.time()).status == 200


SAVED_FORMS = {
    "Windows": lambda text: text.replace("\n", "\r\n").encode("utf-8-sig"),
    "UTF-16": lambda text: text.encode("utf-16"),
    "indented": lambda text: textwrap.indent(text, "  ").encode(),
    "one line": lambda text: text.replace("\n", "").encode(),
    "Latin-1 comment": lambda text: f"Société\n\n{text}\nend".encode("latin-1"),
}


@pytest.mark.parametrize("form", SAVED_FORMS)
def test_pem_files_are_read_however_they_were_saved(form):
    crl = build_revocation_list(ROOT, INTERMEDIATE)
    data = SAVED_FORMS[form]((OUR_SIGNER.chain_pem + OUR_SIGNER.key_pem + crl).decode())
    assert [item.fields for item in load_certificates(data)] == [OUR_SIGNER.certificate, INTERMEDIATE.certificate]
    assert load_signing_key(data).public_key() == OUR_SIGNER.key.public_key()
    assert [each.public_bytes(Encoding.PEM) for each in load_crls(data)] == [crl]


def encrypted_key(form: PrivateFormat) -> bytes:
    return OUR_SIGNER.key.private_bytes(Encoding.PEM, form, serialization.BestAvailableEncryption(b"x"))


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("shaken.key", None, "cannot be read: No such file"),
        ("shaken.key", b"", "contains no valid private key"),
        ("shaken.key", OUR_SIGNER.chain_pem, "contains no private key, only CERTIFICATE"),
        ("shaken.key", OUR_SIGNER.key_pem + THEIR_SIGNER.key_pem, "contains 2 private keys"),
        ("shaken.key", encrypted_key(PrivateFormat.PKCS8), "is encrypted"),
        ("shaken.key", encrypted_key(PrivateFormat.TraditionalOpenSSL), "is encrypted"),
        ("shaken.key", issue_ca_certificate("A", curve=ec.SECP384R1()).key_pem, "curve P-256"),
        ("sti-ca.pem", b"<html>", "contains no certificate in PEM or DER"),
        ("sti-ca.pem", OUR_SIGNER.chain_pem[:-100], "has a damaged certificate: number 2"),
        ("sti-ca.pem", OUR_SIGNER.chain_pem[5:], "BEGIN line is missing"),
        ("sti-ca.pem", bytes(2 << 20), "is larger than"),
        ("sti-pa.crl", b"", "contains no revocation list"),
        ("sti-pa.crl", ROOT.chain_pem, "contains no revocation list, only CERTIFICATE"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_unusable_file_is_a_configuration_error(tmp_path, name, content, message):
    settings = write_settings(tmp_path, REVOKED)
    (tmp_path / "sti-pa.crl").write_bytes(build_revocation_list(ROOT))
    (tmp_path / name).unlink()
    if content is not None:
        (tmp_path / name).write_bytes(content)
    with pytest.raises(ConfigError) as error:
        load_config(settings)
    line = next(n for n, text in enumerate(settings.read_text().split("\n"), 1) if name in text)
    assert str(error.value).startswith(f"{settings}:{line}: [stir] ")
    assert f'{name}" ' in str(error.value)
    assert message in str(error.value)


@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ('key = "k"', r"key needs \[stir\] certificate_url"),
        ('certificate_url = "https://a.example/c"', r"certificate_url needs \[stir\] key"),
        ('revoked = "r"', r"revoked needs \[stir\] authorities"),
        ('certificate_url = "a.example/c"', "must be a URL"),
        ('repositories = ["http://127.0.0.1/"]', "must be a host"),
    ],
)
def test_incomplete_settings_are_rejected(tmp_path, setting, message):
    (tmp_path / "s.toml").write_text(f"[stir]\n{setting}\n")
    with pytest.raises(ConfigError, match=message):
        load_config(tmp_path / "s.toml")


def test_child_processes_get_the_validated_contents_but_dumps_do_not(tmp_path):
    config = load_config(write_settings(tmp_path))
    (tmp_path / "shaken.key").write_text("damaged later")
    assert pickle.loads(pickle.dumps(config)).stir.file_contents_by_setting["key"] == OUR_SIGNER.key_pem
    assert "PRIVATE KEY" not in f"{config!r} {config.stir.model_dump()}"


def test_reload_cannot_start_the_lookups_process(tmp_path):
    write_settings(tmp_path)

    def restart_needed(common: str) -> list[str]:
        configs = []
        for stir in ("", '[stir]\nauthorities = "sti-ca.pem"\n'):
            (tmp_path / "s.toml").write_text(common + stir)
            configs.append(load_config(tmp_path / "s.toml"))
        return reloadable.restart_required_errors(reloadable.restart_only_settings(configs[0]), configs[1])

    assert restart_needed("")[0].startswith("[stir] authorities cannot")
    assert restart_needed("[lookups]\nenabled = true\n") == []


def test_check_warns_of_an_outdated_revocation_list(tmp_path):
    (tmp_path / "sti-pa.crl").write_bytes(build_revocation_list(ROOT))
    settings = load_config(write_settings(tmp_path, REVOKED)).stir
    assert list(find_stir_config_warnings(settings, time.time())) == []
    (warning,) = find_stir_config_warnings(settings, time.time() + 2 * 86_400)
    assert "next update was due" in warning


def test_check_reports_a_policy_that_needs_missing_settings(tmp_path):
    settings = write_settings(tmp_path)
    policy = f"{EVERY_REQUEST}    request.attest('A')\n    await request.verify_caller()\n"
    (tmp_path / "policy.py").write_text(policy)
    settings.write_text(settings.read_text().partition("[stir]")[0])
    command = [sys.executable, "-m", "sipherd", "check", "-c", str(settings)]
    errors = subprocess.run(command, capture_output=True, text=True, timeout=120).stderr
    assert "attest(): [stir] key is not set" in errors
    assert "verify_caller(): [stir] authorities is not set" in errors


@pytest.mark.parametrize("has_null", list(itertools.product([False, True], repeat=3)))
def test_null_parameter_is_accepted_anywhere_in_the_chain(tmp_path, has_null):
    links = (ROOT, ROOT), (INTERMEDIATE, ROOT), (THEIR_SIGNER, INTERMEDIATE)
    root, intermediate, leaf = (
        encode_with_null_parameter(*link) if is_odd else link[0].certificate.public_bytes(Encoding.PEM)
        for link, is_odd in zip(links, has_null, strict=True)
    )
    settings = write_settings(tmp_path, REVOKED)
    (tmp_path / "sti-ca.pem").write_bytes(root)
    (tmp_path / "sti-pa.crl").write_bytes(build_revocation_list(ROOT, OUR_SIGNER))
    store = TrustStore(load_config(settings).stir)
    forged, revoked = (
        encode_with_null_parameter(THEIR_SIGNER, ROOT),
        encode_with_null_parameter(OUR_SIGNER, INTERMEDIATE),
    )
    results = [store.validate_certificate_chain(item + intermediate, time.time()) for item in (leaf, forged, revoked)]
    assert [(item.status, item.service_provider_code) for item in results] == [(200, "567J"), (437, ""), (437, "")]


@pytest.mark.parametrize("damage", [b"AAA", b"?"])
def test_unreadable_root_is_only_a_warning(tmp_path, damage):
    path = write_settings(tmp_path)
    (tmp_path / "sti-ca.pem").write_bytes(ADMINISTRATOR.chain_pem.replace(b"MII", damage, 1) + ROOT.chain_pem)
    settings = load_config(path).stir
    (warning,) = find_stir_config_warnings(settings, time.time())
    assert "number 1 is unreadable" in warning
    assert TrustStore(settings).validate_certificate_chain(THEIR_SIGNER.chain_pem, time.time()).status == 200


@pytest.mark.parametrize(
    ("signer", "warning", "status", "is_genuine"),
    [
        (ROOT, "", 437, True),
        (ADMINISTRATOR, "cannot be verified", 437, True),
        (issue_ca_certificate("Root"), "wrong signature", 200, False),
        (issue_ca_certificate("Policy Administrator"), "cannot be verified", 437, False),
        (issue_ca_certificate("Other"), "cannot be verified", 437, False),
    ],
)
def test_signature_of_the_revocation_list(tmp_path, signer, warning, status, is_genuine):
    store = trust_store(tmp_path, build_revocation_list(signer, THEIR_SIGNER))
    assert store.validate_certificate_chain(THEIR_SIGNER.chain_pem, time.time()).status == status
    warnings = find_stir_config_warnings(load_config(tmp_path / "s.toml").stir, time.time())
    assert [warning in text for text in warnings] == [True] * bool(warning)
    (tmp_path / "pa.pem").write_bytes(ADMINISTRATOR.chain_pem)
    strict = write_settings(tmp_path, REVOKED + 'crl_signers = "pa.pem"\n')
    if is_genuine:
        assert list(find_stir_config_warnings(load_config(strict).stir, time.time())) == []
    else:
        with pytest.raises(ConfigError, match="crl_signers has signed"):
            load_config(strict)


@pytest.mark.parametrize(
    ("published", "days", "warning"),
    [
        (OUR_SIGNER.chain_pem, 0, ""),
        (OUR_SIGNER.chain_pem, 17, "expires on"),
        (OUR_SIGNER.chain_pem, 31, "expired on"),
        (OUR_SIGNER.chain_pem, -2, "is not valid before"),
        (OUR_SIGNER.certificate.public_bytes(Encoding.PEM), 0, NO_CHAIN),
        (THEIR_SIGNER.chain_pem, 0, "does not match [stir] key"),
        (b"<html>", 0, "is unreadable"),
    ],
    ids=range(7),
)
def test_our_published_certificate_is_checked(tmp_path, published, days, warning):
    settings = load_config(write_settings(tmp_path)).stir
    warnings = find_signing_certificate_warnings(settings, time.time() + days * 86_400, lambda url: published)
    assert [warning in text for text in warnings] == [True] * bool(warning)
