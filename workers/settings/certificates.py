"""Loads TLS certificates and keys, and tests them in memory before they are used.

A mismatched key would break the active SSL context and every new handshake. Each set of files is
therefore read once, loaded into fresh contexts and tested with an in-memory handshake, which also
yields the certificate's names and validity period.
"""

from __future__ import annotations

import os
import re
import ssl
import time
from base64 import b64decode, b64encode
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import cached_property
from json import detect_encoding
from typing import TYPE_CHECKING, Any, Final

from proxy.errors import SipherdError
from workers.system.descriptors import create_memory_file
from workers.system.tls_client import create_client_context

if TYPE_CHECKING:
    from pathlib import Path

    from workers.settings.streams import TlsSettings

# Flags from OpenSSL's x509_vfy.h: trust the certificate itself, even if it has expired.
_X509_V_FLAG_PARTIAL_CHAIN: Final = 0x80000
_X509_V_FLAG_NO_CHECK_TIME: Final = 0x200000
_TLS_VERSIONS: Final = {
    "1.0": ssl.TLSVersion.TLSv1,
    "1.1": ssl.TLSVersion.TLSv1_1,
    "1.2": ssl.TLSVersion.TLSv1_2,
    "1.3": ssl.TLSVersion.TLSv1_3,
}
DAY_S: Final = 86_400
_OUTGOING_CIPHERS: Final = "DEFAULT:@SECLEVEL=2"
_EXPIRY_WARNING_DAYS: Final = 14


class CertificateError(SipherdError):
    """A certificate or key that cannot be used."""


# PEM labels of certificates, and of files often mistaken for certificates (RFC 7468).
_CERTIFICATE_PEM_LABELS: Final = ("CERTIFICATE", "X509 CERTIFICATE", "TRUSTED CERTIFICATE")
_ERROR_HINT_BY_WRONG_PEM_LABEL: Final = {
    "CERTIFICATE REQUEST": "a certificate signing request (CSR): use the certificate that the CA issued",
    "PKCS7": "a PKCS#7 bundle: convert it to PEM with `openssl pkcs7 -print_certs`",
    "PKCS12": "a PKCS#12 bundle: convert it to PEM with `openssl pkcs12 -nodes`",
}
_PRIVATE_KEY_PEM_LABEL: Final = "PRIVATE KEY"
_ENCRYPTED_KEY_PEM_LABEL: Final = "ENCRYPTED PRIVATE KEY"
_PEM_BLOCK_PATTERN: Final = re.compile(r"-----BEGIN ([A-Z0-9 ]+)-----(.*?)-----END \1-----", re.DOTALL)
_PEM_WHITESPACE_PATTERN: Final = re.compile(r"\\[nr]|\s")  # some tools store PEM on one line, with literal \n
_DER_LENGTH_REGEX: Final = rb"(?:[\x00-\x7f]|\x81.|\x82..|\x83...)"
# leading bytes of DER files, with the matching PEM label
_DER_FILE_PREFIXES_WITH_PEM_LABELS: Final = [
    (re.compile(rb"\x30" + _DER_LENGTH_REGEX + inside, re.DOTALL), label)
    for inside, label in (
        (rb"\x02\x01\x03\x30", "PKCS12"),
        (rb"\x02\x01[\x00\x01]\x30", _PRIVATE_KEY_PEM_LABEL),
        (rb"\x02\x01\x00\x02", "RSA PRIVATE KEY"),
        (rb"\x02\x01\x01\x04", "EC PRIVATE KEY"),
        (rb"\x06", "PKCS7"),
        (rb"\x30" + _DER_LENGTH_REGEX + rb"\x06", _ENCRYPTED_KEY_PEM_LABEL),
        (rb"\x30" + _DER_LENGTH_REGEX + rb"\x02\x01\x00\x30", "CERTIFICATE REQUEST"),
        (rb"\x30", "CERTIFICATE"),
    )
]


def _read_pem_blocks(path: Path) -> list[tuple[str, bytes]]:
    """Return the (PEM label, DER data) blocks of a PEM or DER file.

    Raise CertificateError if the file is unreadable, empty or damaged.
    """
    try:
        data = path.read_bytes()
    except OSError as error:
        raise CertificateError(f"{error.filename} cannot be read: {error.strerror}.") from None
    if not data.strip():
        raise CertificateError(f"{path} is empty.")
    text = data.decode(detect_encoding(data), "replace")
    if "-----BEGIN " not in text:
        return [
            (label, _first_der_element(data))
            for start, label in _DER_FILE_PREFIXES_WITH_PEM_LABELS
            if start.match(data)
        ][:1]
    blocks = []
    for label, body in _PEM_BLOCK_PATTERN.findall(text):
        if ":" in body:  # headers mean that the block is encrypted (RFC 1421)
            blocks.append((_ENCRYPTED_KEY_PEM_LABEL, b""))
            continue
        try:
            der = b64decode(_PEM_WHITESPACE_PATTERN.sub("", body), validate=True)
        except ValueError:
            raise CertificateError(f"{path} has a corrupt {label} block: copy the file again.") from None
        blocks.append(("CERTIFICATE", _first_der_element(der)) if label in _CERTIFICATE_PEM_LABELS else (label, der))
    if text.count("-----BEGIN ") > len(blocks):
        raise CertificateError(f"{path} is truncated: an END line is missing.")
    return blocks


def _first_der_element(data: bytes) -> bytes:
    """Return the first DER element, without trailing data added by OpenSSL or an editor."""
    size, header_bytes = int.from_bytes(data[1:2], "big"), 2
    if size & 128:
        header_bytes += size & 127
        size = int.from_bytes(data[2:header_bytes], "big")
    return data[: header_bytes + size]


def _encode_pem(label: str, data: bytes) -> bytes:
    lines = b64encode(data)
    body = b"\n".join(lines[offset : offset + 64] for offset in range(0, len(lines), 64))
    name = label.encode()
    return b"-----BEGIN %b-----\n%b\n-----END %b-----\n" % (name, body, name)


def _read_certificates(path: Path) -> list[bytes]:
    """Return a file's certificates in DER. Raise CertificateError if it contains none."""
    blocks = _read_pem_blocks(path)
    certificates = dict.fromkeys(data for label, data in blocks if label == "CERTIFICATE")
    if certificates:
        return list(certificates)
    for label, _ in blocks:
        if label in _ERROR_HINT_BY_WRONG_PEM_LABEL:
            raise CertificateError(f"{path} is {_ERROR_HINT_BY_WRONG_PEM_LABEL[label]}.")
    key_note = ", but a private key" if any("KEY" in label for label, _ in blocks) else ""
    raise CertificateError(f"{path} is not a PEM certificate{key_note}.")


@dataclass(frozen=True, slots=True)
class CertificateKeyPair:
    """A certificate chain (DER) with its private key (PEM)."""

    certificate_path: Path
    chain: tuple[bytes, ...]  # leaf certificate first
    private_key_pem: bytes

    @classmethod
    def from_files(cls, certificate: Path, key: Path | None) -> CertificateKeyPair:
        """Read a certificate chain, in any order, and its matching private key.

        If `key` is None, the key is read from the certificate file.
        """
        chain = _read_certificates(certificate)
        keys = [block for block in _read_pem_blocks(key or certificate) if _PRIVATE_KEY_PEM_LABEL in block[0]]
        if not keys and key is None:
            raise CertificateError(f"{certificate} contains no private key: set key to the key file.")
        if not keys:
            raise CertificateError(f"{key} is not a PEM private key.")
        failure = None
        for label, data in keys:
            if label == _ENCRYPTED_KEY_PEM_LABEL:
                failure = f"{key or certificate} is protected by a passphrase: store the key without one."
                continue
            for leaf in chain:
                others = (item for item in chain if item is not leaf)
                pair = cls(certificate, (leaf, *others), _encode_pem(label, data))
                try:
                    pair.load_into_context(_permissive_context(ssl.PROTOCOL_TLS_SERVER))
                except CertificateError as error:
                    failure = failure or str(error)
                else:
                    return pair
        raise CertificateError(failure or "")

    def load_into_context(self, context: ssl.SSLContext) -> None:
        """Load the certificate chain and key into an SSL context."""
        chain = b"".join(_encode_pem("CERTIFICATE", item) for item in self.chain)
        with _in_memory_file(chain) as certificate, _in_memory_file(self.private_key_pem) as key:
            try:
                context.load_cert_chain(certificate, key)
            except ssl.SSLError as error:
                raise CertificateError(f"{self.certificate_path} {_describe_ssl_error(error)}.") from None

    def with_sorted_chain(self, issuer_of_leaf: Any) -> CertificateKeyPair:
        """Return a copy whose chain is ordered so that each certificate precedes its issuer, as old phones require.

        `issuer_of_leaf` is the issuer name in the first certificate of the chain. Certificates that
        are not part of the path come last.
        """
        unsorted = {item: _subject_and_issuer(item) for item in self.chain[1:]}
        chain = [self.chain[0]]
        while next_issuer := next((item for item, names in unsorted.items() if names[0] == issuer_of_leaf), None):
            chain.append(next_issuer)
            issuer_of_leaf = unsorted.pop(next_issuer)[1]
        return replace(self, chain=(*chain, *unsorted))


def _subject_and_issuer(authority: bytes) -> tuple[Any, Any]:
    """Return the subject and issuer of a CA certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    with suppress(ssl.SSLError):
        context.load_verify_locations(cadata=authority)
    details: dict[str, Any] = next(iter(context.get_ca_certs()), {})
    return details.get("subject"), details.get("issuer")


def _permissive_context(protocol: int) -> ssl.SSLContext:
    """Create an SSL context with OpenSSL security level 0, so that it accepts even weak keys,
    signatures and ciphers.
    """
    context = ssl.SSLContext(protocol)
    context.set_ciphers("ALL:@SECLEVEL=0")
    return context


def _describe_ssl_error(error: ssl.SSLError) -> str:
    reason = (error.reason or "unreadable").lower().replace("_", " ")
    if "mismatch" in reason:
        return "does not match its private key"
    return f"or its key cannot be used: {reason}"


@contextmanager
def _in_memory_file(data: bytes) -> Iterator[str]:
    """Yield a path to an in-memory file with `data`, for OpenSSL calls that need a path."""
    fd = create_memory_file("pem")
    try:
        os.write(fd, data)
        yield f"/proc/self/fd/{fd}"
    finally:
        os.close(fd)


@dataclass(frozen=True, slots=True)
class _CertificateInfo:
    """A certificate's host names, validity period, key type and issuer."""

    host_names: tuple[str, ...]
    not_before: float  # Unix time in seconds
    not_after: float
    is_rsa: bool
    issuer: Any


def _inspect_certificate(pair: CertificateKeyPair) -> _CertificateInfo:
    """Test a key pair with an in-memory handshake and return the certificate's details.

    Raise CertificateError if the handshake fails.
    """
    server = _permissive_context(ssl.PROTOCOL_TLS_SERVER)
    pair.load_into_context(server)
    client = _permissive_context(ssl.PROTOCOL_TLS_CLIENT)
    client.check_hostname = False
    client.verify_flags = ssl.VerifyFlags(_X509_V_FLAG_PARTIAL_CHAIN | _X509_V_FLAG_NO_CHECK_TIME)
    client.maximum_version = ssl.TLSVersion.TLSv1_2  # TLS 1.2 cipher names reveal the key type
    try:
        client.load_verify_locations(cadata=b"".join(pair.chain))
        client_end = handshake_in_memory(server, client)
    except ssl.SSLError as error:
        raise CertificateError(f"{pair.certificate_path} {_describe_ssl_error(error)}.") from None
    details: dict[str, Any] = client_end.getpeercert() or {}
    names = [value for kind, value in details.get("subjectAltName", ()) if kind == "DNS"]
    if not names:
        subject = (pair for part in details.get("subject", ()) for pair in part)
        names = [value for kind, value in subject if kind == "commonName"]
    cipher = client_end.cipher()
    is_rsa = cipher is not None and "ECDSA" not in cipher[0]
    not_before, not_after = (ssl.cert_time_to_seconds(details[key]) for key in ("notBefore", "notAfter"))
    return _CertificateInfo(tuple(map(str.lower, names)), not_before, not_after, is_rsa, details["issuer"])


def handshake_in_memory(server: ssl.SSLContext, client: ssl.SSLContext) -> ssl.SSLObject:
    """Run a TLS handshake between two contexts in memory and return the client end."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = [client.wrap_bio(to_client, to_server), server.wrap_bio(to_server, to_client, server_side=True)]
    waiting = list(ends)
    while waiting:
        for end in list(waiting):
            try:
                end.do_handshake()
            except ssl.SSLWantReadError:
                continue
            waiting.remove(end)
    return ends[0]


class TlsContexts:
    """The server and client SSL contexts built from the `[tls]` section. Each certificate is first
    tested with an in-memory handshake.
    """

    def __init__(self, settings: TlsSettings) -> None:
        pairs = [
            CertificateKeyPair.from_files(certificate_pair.certificate, certificate_pair.key)
            for certificate_pair in settings.certificate_pairs
        ]
        self.certificate_infos = [_inspect_certificate(pair) for pair in pairs]
        issuers = (info.issuer for info in self.certificate_infos)
        self.key_pairs = list(map(CertificateKeyPair.with_sorted_chain, pairs, issuers))
        self.server = None
        if self.key_pairs:
            default_pairs = self._key_pairs_for_host_names(*self.certificate_infos[0].host_names) or self.key_pairs[:1]
            self.server = self._server_context(settings, default_pairs)
        names = dict.fromkeys(name for info in self.certificate_infos for name in info.host_names)
        self.contexts_by_host_name = {
            name: self._server_context(settings, self._key_pairs_for_host_names(name)) for name in names
        }
        if self.server is not None and len({info.host_names for info in self.certificate_infos}) > 1:
            self.server.sni_callback = self._on_sni
        self._server_authorities = None if settings.server_ca is None else read_ca_certificates(settings.server_ca)
        _set_ciphers_and_version(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), settings)  # checks them now
        self._settings = settings
        # the host names that the first certificate lacks; a context is built on first use, because it holds all CAs
        self.other_clients: dict[str, ssl.SSLContext | None] = {
            name: None for name in names if name not in self.certificate_infos[0].host_names
        }

    @cached_property
    def client(self) -> ssl.SSLContext:
        """The context for outgoing connections. It is built on first use, because loading the system's CAs is slow."""
        return _client_context(self._settings, self.key_pairs, self._server_authorities)

    def select_client_certificate(self, our_name: str) -> str:
        """Return the certificate name, possibly a wildcard, that covers `our_name`; empty for the first certificate."""
        for name in (our_name.lower(), "*." + our_name.lower().partition(".")[2]):
            if name in self.contexts_by_host_name:
                return name if name in self.other_clients else ""
        return ""

    def get_client_context(self, certificate_name: str) -> ssl.SSLContext:
        """Return the context for outgoing connections that presents the certificate with this name, or the first."""
        if self.other_clients.get(certificate_name, self.client) is None:
            pairs = self._key_pairs_for_host_names(certificate_name)
            self.other_clients[certificate_name] = _client_context(self._settings, pairs, self._server_authorities)
        return self.other_clients.get(certificate_name) or self.client

    def _key_pairs_for_host_names(self, *names: str) -> list[CertificateKeyPair]:
        """Return the key pairs whose certificates cover any of the given host names, such as one
        RSA and one ECDSA pair.
        """
        pairs_with_info = zip(self.key_pairs, self.certificate_infos, strict=True)
        return [pair for pair, info in pairs_with_info if not {*names}.isdisjoint(info.host_names)]

    def _server_context(self, settings: TlsSettings, pairs: list[CertificateKeyPair]) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        # Resuming with a TLS 1.3 ticket costs as much as a full ECDSA handshake, and issuing a
        # ticket an eighth of that. RSA handshakes cost more, so they get a ticket: one, because a
        # phone has one connection.
        pairs_with_info = zip(self.key_pairs, self.certificate_infos, strict=True)
        context.num_tickets = int(all(info.is_rsa for pair, info in pairs_with_info if pair in pairs))
        _set_ciphers_and_version(context, settings)
        for pair in reversed(pairs):  # the last one loaded of each key type wins
            pair.load_into_context(context)
        if settings.client_ca is not None:
            context.load_verify_locations(cadata=read_ca_certificates(settings.client_ca))
            # the policy decides which clients need a certificate
            context.verify_mode = ssl.CERT_OPTIONAL
        return context

    def _on_sni(self, connection: ssl.SSLObject, name: str | None, _: ssl.SSLContext) -> None:
        """Select the certificate for the SNI name. Without a match, the first one is kept."""
        if name is None:
            return
        lower_name = name.lower()
        host_context = self.contexts_by_host_name.get(lower_name) or self.contexts_by_host_name.get(
            "*." + lower_name.partition(".")[2]
        )
        if host_context is not None:
            connection.context = host_context

    @property
    def server_contexts(self) -> list[ssl.SSLContext]:
        """All server-side SSL contexts: the default one and one per host name."""
        default = [] if self.server is None else [self.server]
        return [*default, *self.contexts_by_host_name.values()]

    @property
    def days_until_expiry(self) -> int:
        """Whole days until the first certificate expires, or 0 if one has expired."""
        remaining_s = min((info.not_after for info in self.certificate_infos), default=0.0) - time.time()
        return max(int(remaining_s // DAY_S), 0)

    def validity_warnings(self, now: float) -> Iterator[str]:
        """Yield warnings for certificates that are not yet valid, expired or about to expire."""
        for pair, info in zip(self.key_pairs, self.certificate_infos, strict=True):
            valid_from, valid_until = (
                time.strftime("%Y-%m-%d", time.gmtime(timestamp)) for timestamp in (info.not_before, info.not_after)
            )
            if now < info.not_before:
                yield (f"{pair.certificate_path} is not valid before {valid_from}: clients reject it until then")
            elif now >= info.not_after:
                yield f"{pair.certificate_path} expired on {valid_until}: clients reject it"
            elif info.not_after - now < _EXPIRY_WARNING_DAYS * DAY_S:
                yield f"{pair.certificate_path} expires on {valid_until}"


def _client_context(
    settings: TlsSettings, pairs: list[CertificateKeyPair], authorities: bytes | None
) -> ssl.SSLContext:
    """Create the SSL context for outgoing TLS connections."""
    context = create_client_context(authorities)
    _set_ciphers_and_version(context, settings)
    if not settings.verify_servers:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    if pairs:
        pairs[0].load_into_context(context)
    if "ciphers" not in settings.model_fields_set:  # the default list is for old phones that connect to us
        context.set_ciphers(_OUTGOING_CIPHERS)
    return context


def read_ca_certificates(path: Path) -> bytes:
    """Return a CA file's certificates in DER. Raise CertificateError if OpenSSL rejects them."""
    certificates = b"".join(_read_certificates(path))
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=certificates)
    except (ssl.SSLError, ValueError):
        raise CertificateError(f"{path} has a corrupt CERTIFICATE block: copy the file again.") from None
    return certificates


def _set_ciphers_and_version(context: ssl.SSLContext, settings: TlsSettings) -> None:
    try:
        context.set_ciphers(settings.ciphers)
    except ssl.SSLError:
        raise CertificateError(f'ciphers "{settings.ciphers}" matches no cipher that OpenSSL supports.') from None
    context.minimum_version = _TLS_VERSIONS[settings.minimum_version]


def stat_tls_files(settings: TlsSettings) -> tuple[tuple[int, ...], ...]:
    """Return the mtime, mode and owner of each certificate and key file; () for an inaccessible one."""
    paths = [path for pair in settings.certificate_pairs for path in (pair.certificate, pair.key) if path]
    return tuple(map(_file_stat_signature, paths))


def _file_stat_signature(path: Path) -> tuple[int, ...]:
    try:
        stat = path.stat()
    except OSError:
        return ()
    return stat.st_mtime_ns, stat.st_mode, stat.st_uid, stat.st_gid
