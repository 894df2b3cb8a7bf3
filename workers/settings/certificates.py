"""Certificates and keys, tried in memory before anybody is shown them.

A key that does not fit would break the context that serves, and with it every new handshake. So
each set of files is read once, made into contexts of its own, and shakes hands with itself first;
that also tells whom it is for and how long it holds.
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
from json import detect_encoding
from typing import TYPE_CHECKING, Any, Final

from proxy.errors import SipherdError

if TYPE_CHECKING:
    from pathlib import Path

    from workers.settings.streams import TlsSettings

# Flags of OpenSSL's x509_vfy.h: what is shown is its own authority, and may have run out.
PARTIAL_CHAIN: Final = 0x80000
NO_CHECK_TIME: Final = 0x200000
VERSIONS: Final = {
    "1.0": ssl.TLSVersion.TLSv1,
    "1.1": ssl.TLSVersion.TLSv1_1,
    "1.2": ssl.TLSVersion.TLSv1_2,
    "1.3": ssl.TLSVersion.TLSv1_3,
}
DAY_S: Final = 86_400
ENDS_SOON_DAYS: Final = 14


class CertificateError(SipherdError):
    """A certificate or key that cannot be used."""


# What certificates are called in PEM files, and what people take for one (RFC 7468).
CERTIFICATES: Final = ("CERTIFICATE", "X509 CERTIFICATE", "TRUSTED CERTIFICATE")
OTHERS: Final = {
    "CERTIFICATE REQUEST": "a request for a certificate: take what the authority has sent back",
    "PKCS7": "a PKCS#7 bundle: `openssl pkcs7 -print_certs` makes a PEM file of it",
    "PKCS12": "a PKCS#12 bundle: `openssl pkcs12 -nodes` makes a PEM file of it",
}
PRIVATE: Final = "PRIVATE KEY"
ENCRYPTED: Final = "ENCRYPTED PRIVATE KEY"
_BLOCK: Final = re.compile(r"-----BEGIN ([A-Z0-9 ]+)-----(.*?)-----END \1-----", re.DOTALL)
_SPACE: Final = re.compile(r"\\[nr]|\s")  # some programs keep a file in one line, with \n in it
_SIZE: Final = rb"(?:[\x00-\x7f]|\x81.|\x82..|\x83...)"
_DER: Final = [  # how DER files begin, and what these hold
    (re.compile(rb"\x30" + _SIZE + inside, re.DOTALL), label)
    for inside, label in (
        (rb"\x02\x01\x03\x30", "PKCS12"),
        (rb"\x02\x01[\x00\x01]\x30", PRIVATE),
        (rb"\x02\x01\x00\x02", "RSA PRIVATE KEY"),
        (rb"\x02\x01\x01\x04", "EC PRIVATE KEY"),
        (rb"\x06", "PKCS7"),
        (rb"\x30" + _SIZE + rb"\x06", ENCRYPTED),
        (rb"\x30" + _SIZE + rb"\x02\x01\x00\x30", "CERTIFICATE REQUEST"),
        (rb"\x30", "CERTIFICATE"),
    )
]


def blocks_in(path: Path) -> list[tuple[str, bytes]]:
    """What a PEM or DER file holds, by its names in PEM, in DER; raises CertificateError."""
    try:
        data = path.read_bytes()
    except OSError as error:
        raise CertificateError(f"{error.filename} cannot be read: {error.strerror}.") from None
    if not data.strip():
        raise CertificateError(f"{path} is empty.")
    text = data.decode(detect_encoding(data), "replace")
    if "-----BEGIN " not in text:
        return [(label, _element(data)) for start, label in _DER if start.match(data)][:1]
    found = []
    for label, body in _BLOCK.findall(text):
        if ":" in body:  # its headers say how it is encrypted (RFC 1421)
            found.append((ENCRYPTED, b""))
            continue
        try:
            inside = b64decode(_SPACE.sub("", body), validate=True)
        except ValueError:
            raise CertificateError(f"{path} is damaged within its {label}: copy it anew.") from None
        found.append(
            ("CERTIFICATE", _element(inside)) if label in CERTIFICATES else (label, inside)
        )
    if text.count("-----BEGIN ") > len(found):
        raise CertificateError(f"{path} is cut short: a line with END is missing.")
    return found


def _element(data: bytes) -> bytes:
    """The first element of DER, without what OpenSSL or an editor has put behind it."""
    size, head = int.from_bytes(data[1:2], "big"), 2
    if size & 128:
        head += size & 127
        size = int.from_bytes(data[2:head], "big")
    return data[: head + size]


def _pem(label: str, data: bytes) -> bytes:
    lines = b64encode(data)
    body = b"\n".join(lines[at : at + 64] for at in range(0, len(lines), 64))
    name = label.encode()
    return b"-----BEGIN %b-----\n%b\n-----END %b-----\n" % (name, body, name)


def certificates_in(path: Path) -> list[bytes]:
    """The certificates in a file, in DER; a CertificateError says what else it holds."""
    blocks = blocks_in(path)
    found = dict.fromkeys(data for label, data in blocks if label == "CERTIFICATE")
    if found:
        return list(found)
    for label, _ in blocks:
        if label in OTHERS:
            raise CertificateError(f"{path} is {OTHERS[label]}.")
    but = ", but a key" if any("KEY" in label for label, _ in blocks) else ""
    raise CertificateError(f"{path} is no certificate in PEM form{but}.")


@dataclass(frozen=True, slots=True)
class Pair:
    """A certificate with its key, in PEM, and the certificates that vouch for it, in DER."""

    path: Path
    chain: tuple[bytes, ...]  # the certificate itself first
    key: bytes

    @classmethod
    def read(cls, certificate: Path, key: Path | None) -> Pair:
        """Read both files, whatever their order; without `key` it is in the certificate's."""
        chain = certificates_in(certificate)
        keys = [block for block in blocks_in(key or certificate) if PRIVATE in block[0]]
        if not keys and key is None:
            raise CertificateError(
                f"{certificate} has no private key beside it: name its file as key."
            )
        if not keys:
            raise CertificateError(f"{key} is no private key in PEM form.")
        failure = None
        for label, data in keys:
            if label == ENCRYPTED:
                failure = f"{key or certificate} has a password: store the key without one."
                continue
            for first in chain:
                others = (each for each in chain if each is not first)
                pair = cls(certificate, (first, *others), _pem(label, data))
                try:
                    pair.load_into(_lenient(ssl.PROTOCOL_TLS_SERVER))
                except CertificateError as error:
                    failure = failure or str(error)
                else:
                    return pair
        raise CertificateError(failure or "")

    def load_into(self, context: ssl.SSLContext) -> None:
        """Have the context show it."""
        chain = b"".join(_pem("CERTIFICATE", each) for each in self.chain)
        with _as_file(chain) as certificate, _as_file(self.key) as key:
            try:
                context.load_cert_chain(certificate, key)
            except ssl.SSLError as error:
                raise CertificateError(f"{self.path} {_meaning(error)}.") from None

    def in_order(self, issuer: Any) -> Pair:
        """The same, each certificate before the one that vouches for it: old phones need that."""
        left = {each: _names_in(each) for each in self.chain[1:]}
        chain = [self.chain[0]]
        while found := next((each for each, names in left.items() if names[0] == issuer), None):
            chain.append(found)
            issuer = left.pop(found)[1]
        return replace(self, chain=(*chain, *left))


def _names_in(authority: bytes) -> tuple[Any, Any]:
    """Who an authority is, and who vouches for it."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    with suppress(ssl.SSLError):
        context.load_verify_locations(cadata=authority)
    said: dict[str, Any] = next(iter(context.get_ca_certs()), {})
    return said.get("subject"), said.get("issuer")


def _lenient(protocol: int) -> ssl.SSLContext:
    """A context that takes certificates and keys of any strength."""
    context = ssl.SSLContext(protocol)
    context.set_ciphers("ALL:@SECLEVEL=0")
    return context


def _meaning(error: ssl.SSLError) -> str:
    reason = (error.reason or "unreadable").lower().replace("_", " ")
    if "mismatch" in reason:
        return "does not fit its key"
    return f"or its key cannot be used: {reason}"


@contextmanager
def _as_file(data: bytes) -> Iterator[str]:
    """A name under which OpenSSL can read what has been read already."""
    fd = os.memfd_create("pem", os.MFD_CLOEXEC)
    try:
        os.write(fd, data)
        yield f"/proc/self/fd/{fd}"
    finally:
        os.close(fd)


@dataclass(frozen=True, slots=True)
class Facts:
    """What a certificate says of itself."""

    names: tuple[str, ...]
    begins_at: float  # wall-clock seconds
    ends_at: float
    is_rsa: bool
    issuer: Any


def facts_of(pair: Pair) -> Facts:
    """Let a pair shake hands with itself in memory; raises CertificateError."""
    server = _lenient(ssl.PROTOCOL_TLS_SERVER)
    pair.load_into(server)
    client = _lenient(ssl.PROTOCOL_TLS_CLIENT)
    client.check_hostname = False
    client.verify_flags = ssl.VerifyFlags(PARTIAL_CHAIN | NO_CHECK_TIME)
    client.maximum_version = ssl.TLSVersion.TLSv1_2  # its ciphers name the kind of key
    try:
        client.load_verify_locations(cadata=b"".join(pair.chain))
        shown = shake_hands(server, client)
    except ssl.SSLError as error:
        raise CertificateError(f"{pair.path} {_meaning(error)}.") from None
    said: dict[str, Any] = shown.getpeercert() or {}
    names = [value for kind, value in said.get("subjectAltName", ()) if kind == "DNS"]
    if not names:
        subject = (pair for part in said.get("subject", ()) for pair in part)
        names = [value for kind, value in subject if kind == "commonName"]
    cipher = shown.cipher()
    is_rsa = cipher is not None and "ECDSA" not in cipher[0]
    begins_at, ends_at = (ssl.cert_time_to_seconds(said[key]) for key in ("notBefore", "notAfter"))
    return Facts(tuple(map(str.lower, names)), begins_at, ends_at, is_rsa, said["issuer"])


def shake_hands(server: ssl.SSLContext, client: ssl.SSLContext) -> ssl.SSLObject:
    """Both ends of a connection through memory; the client's."""
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = [client.wrap_bio(back, there), server.wrap_bio(there, back, server_side=True)]
    waiting = list(ends)
    while waiting:
        for end in list(waiting):
            try:
                end.do_handshake()
            except ssl.SSLWantReadError:
                continue
            waiting.remove(end)
    return ends[0]


class Certificates:
    """Everything that [tls] names, read, tried and ready to be shown."""

    def __init__(self, settings: TlsSettings) -> None:
        pairs = [Pair.read(each.certificate, each.key) for each in settings.pairs]
        self.facts = [facts_of(pair) for pair in pairs]
        issuers = (facts.issuer for facts in self.facts)
        self.pairs = list(map(Pair.in_order, pairs, issuers))
        self.server = None
        if self.pairs:
            usual = self._for(*self.facts[0].names) or self.pairs[:1]
            self.server = self._server_context(settings, usual)
        names = dict.fromkeys(name for facts in self.facts for name in facts.names)
        self.by_name = {name: self._server_context(settings, self._for(name)) for name in names}
        if self.server is not None and len({facts.names for facts in self.facts}) > 1:
            self.server.sni_callback = self._choose
        self.client = _client_context(settings, self.pairs)

    def _for(self, *names: str) -> list[Pair]:
        """The pairs that stand for one of these names: one with RSA, one with ECDSA."""
        shown = zip(self.pairs, self.facts, strict=True)
        return [pair for pair, facts in shown if not {*names}.isdisjoint(facts.names)]

    def _server_context(self, settings: TlsSettings, pairs: list[Pair]) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        # To come back by a ticket of TLS 1.3 costs us as much as to be greeted anew with ECDSA, and
        # each ticket an eighth of that. RSA costs more: one, for a phone has one connection.
        shown = zip(self.pairs, self.facts, strict=True)
        context.num_tickets = int(all(facts.is_rsa for pair, facts in shown if pair in pairs))
        _set_versions(context, settings)
        for pair in reversed(pairs):  # of one kind the last counts
            pair.load_into(context)
        if settings.client_ca is not None:
            context.load_verify_locations(cadata=_authorities_in(settings.client_ca))
            context.verify_mode = ssl.CERT_OPTIONAL  # the policy decides who needs one
        return context

    def _choose(self, connection: ssl.SSLObject, name: str | None, _: ssl.SSLContext) -> None:
        """Show the certificate that was asked for; else the first."""
        if name is None:
            return
        wanted = name.lower()
        found = self.by_name.get(wanted) or self.by_name.get("*." + wanted.partition(".")[2])
        if found is not None:
            connection.context = found

    @property
    def servers(self) -> list[ssl.SSLContext]:
        """What phones are greeted with."""
        first = [] if self.server is None else [self.server]
        return [*first, *self.by_name.values()]

    @property
    def days_left(self) -> int:
        """Until the first of them ends; 0 when it has."""
        left = min((facts.ends_at for facts in self.facts), default=0.0) - time.time()
        return max(int(left // DAY_S), 0)

    def remarks(self, now: float) -> Iterator[str]:
        """Whom phones that look at the time refuse, or soon will; sentences without their end."""
        for pair, facts in zip(self.pairs, self.facts, strict=True):
            begins, ends = (
                time.strftime("%Y-%m-%d", time.gmtime(at))
                for at in (facts.begins_at, facts.ends_at)
            )
            if now < facts.begins_at:
                yield f"{pair.path} holds from {begins} on: phones refuse it until then"
            elif now >= facts.ends_at:
                yield f"{pair.path} ended on {ends}: phones refuse it"
            elif facts.ends_at - now < ENDS_SOON_DAYS * DAY_S:
                yield f"{pair.path} ends on {ends}"


def _client_context(settings: TlsSettings, pairs: list[Pair]) -> ssl.SSLContext:
    """For connections that we open."""
    authorities = None if settings.server_ca is None else _authorities_in(settings.server_ca)
    context = ssl.create_default_context(cadata=authorities)
    _set_versions(context, settings)
    if not settings.verify_servers:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    if pairs:
        pairs[0].load_into(context)
    return context


def _authorities_in(path: Path) -> bytes:
    """The certificates of a file, once OpenSSL has read them; raises CertificateError."""
    found = b"".join(certificates_in(path))
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=found)
    except (ssl.SSLError, ValueError):
        raise CertificateError(f"{path} is damaged within its CERTIFICATE: copy it anew.") from None
    return found


def _set_versions(context: ssl.SSLContext, settings: TlsSettings) -> None:
    try:
        context.set_ciphers(settings.ciphers)
    except ssl.SSLError:
        raise CertificateError(
            f'ciphers "{settings.ciphers}" has none that OpenSSL knows.'
        ) from None
    context.minimum_version = VERSIONS[settings.minimum_version]
