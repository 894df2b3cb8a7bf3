"""A throw-away SHAKEN PKI and a certificate repository on the loopback interface.

Tokens are made with PyJWT, so that tests do not depend on sipherd's own encoder.
"""

from __future__ import annotations

import ssl
import threading
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, Self

import jwt
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

TN_AUTH_LIST = x509.ObjectIdentifier("1.3.6.1.5.5.7.1.26")
_SHAKEN_POLICY_OID = x509.ObjectIdentifier("2.16.840.1.114569.1.1.1")
ORIGID = "123e4567-e89b-42d3-a456-426614174000"


def pyjwt_key(key: Any, algorithm: str) -> Any:
    """Return a `cryptography` key in the form that the installed PyJWT expects. Version 2.16 deprecates raw keys."""
    return jwt.Key.load(key, algorithm) if hasattr(jwt, "Key") else key


@dataclass(frozen=True)
class CertificateWithKey:
    """A certificate with its key, and the intermediates that are published with it."""

    key: ec.EllipticCurvePrivateKey
    certificate: x509.Certificate
    intermediates: tuple[x509.Certificate, ...] = ()

    @property
    def chain_pem(self) -> bytes:
        chain = (self.certificate, *self.intermediates)
        return b"".join(item.public_bytes(Encoding.PEM) for item in chain)

    @property
    def key_pem(self) -> bytes:
        key_format = PrivateFormat.TraditionalOpenSSL
        return self.key.private_bytes(Encoding.PEM, key_format, NoEncryption())

    def sign_identity_header(self, url: str, claims: dict[str, Any], ppt: str = "shaken", **header: Any) -> str:
        """Sign `claims` as a PASSporT and return the SIP Identity header value.

        `url` is where verifiers download this certificate, and `ppt` is the PASSporT type. Further
        keyword arguments override fields of the JOSE header.
        """
        header = {"ppt": ppt, "typ": "passport", "x5u": url} | header
        token = jwt.encode(dict(sorted(claims.items())), pyjwt_key(self.key, "ES256"), "ES256", header)
        return f"{token};info=<{url}>;alg=ES256;ppt={ppt}"


def build_shaken_passport_claims(orig: str, dest: str, iat: float, attest: str = "A") -> dict[str, Any]:
    """Return the claims of a SHAKEN PASSporT (RFC 8588). `orig` and `dest` are the calling and
    called numbers, `iat` is the Unix time of signing, and `attest` is the attestation level.
    """
    numbers = {"orig": {"tn": orig}, "dest": {"tn": [dest]}}
    return {"attest": attest, "iat": int(iat), "origid": ORIGID, **numbers}


def encode_tn_auth_list(service_provider_code: str) -> x509.UnrecognizedExtension:
    """Return the X.509 extension TNAuthList (RFC 8226) with a service provider code."""
    size = len(service_provider_code)
    der = bytes([0x30, size + 4, 0xA0, size + 2, 0x16, size]) + service_provider_code.encode()
    return x509.UnrecognizedExtension(TN_AUTH_LIST, der)


def build_key_usage(signs_certificates: bool) -> x509.KeyUsage:
    """Return the X.509 KeyUsage extension for a CA or for a PASSporT signer."""
    unused = (False,) * 4
    return x509.KeyUsage(not signs_certificates, *unused, *(signs_certificates,) * 2, False, False)


def issue_certificate(
    name: str,
    issuer: CertificateWithKey | None,
    *extensions: x509.ExtensionType,
    days: tuple[float, float] = (-1, 30),
    curve: ec.EllipticCurve | None = None,
) -> CertificateWithKey:
    """Issue a certificate with a new key, self-signed if `issuer` is None.

    `days` is the (start, end) of its validity, in days from now. `curve` is the key's elliptic
    curve, P-256 by default.
    """
    key = ec.generate_private_key(curve or ec.SECP256R1())
    subject = x509.Name.from_rfc4514_string(f"CN={name},O=Example,C=US")
    start, end = (datetime.now(UTC) + timedelta(days=day) for day in days)
    issuer_name = issuer.certificate.subject if issuer else subject
    serial = x509.random_serial_number()
    builder = x509.CertificateBuilder(issuer_name, subject, key.public_key(), serial, start, end)
    for extension in extensions:
        is_critical = isinstance(extension, (x509.BasicConstraints, x509.KeyUsage))
        builder = builder.add_extension(extension, is_critical)
    certificate = builder.sign(issuer.key if issuer else key, hashes.SHA256())
    if issuer is None or issuer.certificate.issuer == issuer.certificate.subject:
        return CertificateWithKey(key, certificate)
    return CertificateWithKey(key, certificate, (issuer.certificate, *issuer.intermediates))


def issue_ca_certificate(name: str, issuer: CertificateWithKey | None = None, **options: Any) -> CertificateWithKey:
    """Issue a root or an intermediate certificate."""
    return issue_certificate(name, issuer, x509.BasicConstraints(True, None), build_key_usage(True), **options)


def issue_signer_certificate(
    service_provider_code: str, issuer: CertificateWithKey, **options: Any
) -> CertificateWithKey:
    """Issue a certificate for signing SHAKEN PASSporTs. `options` are passed to `issue_certificate`."""
    policies = x509.CertificatePolicies([x509.PolicyInformation(_SHAKEN_POLICY_OID, None)])
    extensions = (x509.BasicConstraints(False, None), build_key_usage(False), policies)
    return issue_certificate(
        f"SHAKEN {service_provider_code}", issuer, *extensions, encode_tn_auth_list(service_provider_code), **options
    )


def encode_with_null_parameter(holder: CertificateWithKey, issuer: CertificateWithKey) -> bytes:
    """Return a certificate in PEM, signed again with a NULL parameter in `ecdsa-with-SHA256`, as Java 11 writes it."""

    def encode(tag: int, body: bytes) -> bytes:
        size = len(body).to_bytes(2).lstrip(b"\0")
        return bytes([tag] if len(body) < 0x80 else [tag, 0x80 | len(size)]) + size + body

    oid, original = bytes.fromhex("06082a8648ce3d040302"), holder.certificate.tbs_certificate_bytes
    algorithm = encode(0x30, oid + b"\x05\x00")
    signed = encode(0x30, original[2 + original[1] % 0x80 :].replace(encode(0x30, oid), algorithm))
    signature = encode(0x03, b"\0" + issuer.key.sign(signed, ec.ECDSA(hashes.SHA256())))
    return ssl.DER_cert_to_PEM_cert(encode(0x30, signed + algorithm + signature)).encode()


def build_revocation_list(
    issuer: CertificateWithKey, *revoked: CertificateWithKey, days: float = 1, encoding: Encoding = Encoding.PEM
) -> bytes:
    """Return a certificate revocation list (CRL) of the `revoked` certificates, signed by `issuer`
    and valid for `days` days.

    The certificates may come from other issuers. An entry has the Certificate Issuer extension only
    where the issuer changes (RFC 5280 §5.3.3).
    """
    now, current_issuer = datetime.now(UTC), issuer.certificate.subject
    builder = x509.CertificateRevocationListBuilder(current_issuer, now - timedelta(days=9), now + timedelta(days=days))
    for holder in revoked:
        entry = x509.RevokedCertificateBuilder(holder.certificate.serial_number, now)
        if holder.certificate.issuer != current_issuer:
            current_issuer = holder.certificate.issuer
            entry = entry.add_extension(x509.CertificateIssuer([x509.DirectoryName(current_issuer)]), True)
        builder = builder.add_revoked_certificate(entry.build())
    return builder.sign(issuer.key, hashes.SHA256()).public_bytes(encoding)


class _RepositoryHandler(BaseHTTPRequestHandler):
    server: CertificateRepository

    def do_GET(self) -> None:
        self.server.requested_hosts_and_paths.append((self.headers["Host"], self.path))
        self.server.is_responding.wait(30)
        content = self.server.files.get(self.path)
        body = content if isinstance(content, bytes) else b""
        self.send_response(404 if content is None else 302 if isinstance(content, str) else 200)
        if isinstance(content, str):
            self.send_header("Location", content)
        self.send_header("Content-Type", "text/html")  # real repositories also get this wrong
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass


class CertificateRepository(ThreadingHTTPServer):
    """A web server on a local address; `files` maps each path to a body, or to a redirect as str."""

    def __init__(self, tls: ssl.SSLContext | None = None, host: str = "127.0.0.1") -> None:
        super().__init__((host, 0), _RepositoryHandler)
        self._host = host
        if tls is not None:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        self.files: dict[str, bytes | str] = {}
        self.requested_hosts_and_paths: list[tuple[str, str]] = []  # (Host, path)
        self.is_responding = threading.Event()
        self.is_responding.set()
        self._thread = threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True)

    def publish(self, path: str, content: bytes | str) -> str:
        """Serve `content` at `path`, and return its plain HTTP URL."""
        self.files[path] = content
        return f"http://{self._host}:{self.server_port}{path}"

    def handle_error(self, *_: object) -> None:
        """Suppress the traceback for a failed request, because clients may close the connection early."""

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.is_responding.set()
        self.shutdown()
        self._thread.join()
        self.server_close()
