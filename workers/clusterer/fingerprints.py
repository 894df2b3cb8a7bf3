"""Fingerprints of what must be equal on nodes that take over each other's calls: policy, settings and certificates."""

from __future__ import annotations

import hmac
import ssl
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from types import CodeType
from typing import Final

from pydantic import BaseModel

from workers.policy.policy_code import PolicyCode
from workers.settings.sections import Config

POLICY: Final = "the policy"
# These may differ between the nodes, and so may every path.
_LOCAL_SECTIONS: Final = frozenset({"workers", "listen", "resolver", "log", "metrics", "control", "trace", "path"})
_LOCAL_SETTINGS: Final = {
    "node": {"id", "site", "runtime_dir", "secret"},  # the replication handshake compares the secret
    "routing": {"script"},
    "storage": {"urls"},
    "streams": {"processes", "memory_mb"},
    "media": {"rtpengine"},
    "cluster": {"bind", "peers", "peer_keys", "seed", "further"},
}
_LOCAL_GATEWAY_SETTINGS: Final = frozenset({"listener", "contact", "our_name"})


def compute_fingerprints(config: Config, policy_bytecode: bytes, secret: bytes) -> dict[str, str]:
    """Return the fingerprints by the names that an operator knows. They are keyed, so they reveal no password.

    A setting with its default value has none, so that versions with different sets of settings agree.
    """
    policy = PolicyCode.decode(policy_bytecode)
    modules = {name: code for name, (_, code) in sorted(policy.modules.items())}
    values = {POLICY: (policy.script, modules), **dict(_iter_shared_settings(config))}
    for setting, file in _iter_certificate_files(config):
        with suppress(OSError):
            values[setting] = (
                file.read_text("latin-1").partition(ssl.PEM_HEADER)[2].partition(ssl.PEM_FOOTER)[0].split()
            )
    return {
        name: hmac.digest(secret, f"fingerprint {_normalize(value)!a}".encode(), "sha256")[:6].hex()
        for name, value in values.items()
    }


def _iter_shared_settings(config: Config) -> Iterator[tuple[str, object]]:
    for section, settings in config:
        if isinstance(settings, dict):
            yield f"[{section}]", sorted(settings.items())
        elif section not in _LOCAL_SECTIONS:
            for name, value in _find_changed_fields(settings).items():
                if name not in _LOCAL_SETTINGS.get(section, ()):
                    yield f"[{section}] {name}", value
    yield "[media] rtpengine", bool(config.media.rtpengine)
    virtual_ips = {tag.address for tag in config.cluster.tags.values()}
    for transport, listeners in config.listen.by_transport.items():
        yield f"[listen] {transport}", sorted(f"{x}={x.advertised}" for x in listeners if x.host in virtual_ips)


def _iter_certificate_files(config: Config) -> Iterator[tuple[str, Path]]:
    if config.tls.certificate:
        yield "[tls] certificate", config.tls.certificate
    for number, pair in enumerate(config.tls.more, 1):
        yield f"certificate {number} of [tls] more", pair.certificate


def _find_changed_fields(model: BaseModel) -> dict[str, object]:
    fields = type(model).model_fields
    names = sorted(model.model_fields_set - _LOCAL_GATEWAY_SETTINGS)
    return {name: getattr(model, name) for name in names if getattr(model, name) != fields[name].default}


def _normalize(value: object) -> object:
    """Return a form of a value whose `repr` does not depend on the process, on file names or on comments."""
    if isinstance(value, CodeType):
        value = value.co_code, value.co_names, value.co_varnames, value.co_consts, value.co_exceptiontable
    if isinstance(value, BaseModel):
        value = _find_changed_fields(value)
    if isinstance(value, dict):
        value = list(value.items())
    if isinstance(value, list | tuple):
        return [_normalize(item) for item in value]
    if isinstance(value, set | frozenset):
        return sorted(map(ascii, value))
    return "a path" if isinstance(value, Path) else value
