"""Configuration of the registrar."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from proxy.limits.bounds import (
    MAX_CONTACTS_PER_REGISTER,
    MAX_EXPIRES_SECONDS,
    MAX_MEMOIZED_INPUT_BYTES,
    MAX_SHARING_TAG_BYTES,
)
from proxy.registrar.domains import Domains
from proxy.registrar.methods import methods_mask
from proxy.registrar.push import PushRules

_PATH_MODES = ("none", "off", "lazy", "strict")
_NEVER_TOO_BRIEF_EXPIRES_S = 3600  # RFC 3261 §10.3, step 7: an hour or more is never "too brief"
_ROUND_EXPIRES_S = 5
_ALLOW_HEADER_CACHE_SIZE = 1024


def _no_jitter() -> float:
    """Return 0.0, as the default random source, so that registration expiries get no jitter."""
    return 0.0


class RegistrarRules:
    """Validated registrar settings. The constructor raises `ValueError` for an invalid one."""

    def __init__(
        self,
        domains: Iterable[bytes] | Domains,
        *,
        default_expires: int = 3600,
        min_expires: int = 60,
        max_expires: int = 7200,
        nat_expires: int = 0,
        expires_jitter: float = 0.0,
        random_float: Callable[[], float] = _no_jitter,
        max_contacts: int = 10,
        when_full: str = "replace",
        retry_after: int = 30,
        short_expires: str = "refuse",
        cseq_delay: int = 20,
        path_mode: str = "lazy",
        match_call_id: bool = False,
        replicated: bool = False,
        node: int = 1,
        tag: bytes = b"",
        use_domain: bool = True,
        hosts: Iterable[bytes] = (),
        any_domain: bool = False,
        push: PushRules | None = None,
    ) -> None:
        self.domains = domains if isinstance(domains, Domains) else Domains(domains, use_domain, hosts, any_domain)
        self.default_expires = default_expires
        self.min_expires = min_expires
        self.max_expires = max_expires or MAX_EXPIRES_SECONDS
        self.nat_expires = nat_expires  # maximum expiry behind a NAT; 0 = no separate limit
        self.expires_jitter = expires_jitter
        self.random_float = random_float
        self.max_contacts = max_contacts or MAX_CONTACTS_PER_REGISTER
        self.replaces_binding_at_max_contacts = when_full == "replace"
        self.retry_after = b"Retry-After: %d\r\n" % retry_after
        self.rejects_short_expires_with_423 = short_expires == "refuse"
        self.cseq_delay = cseq_delay
        self.accepts_path = path_mode != "none"
        self.echoes_path = path_mode in ("lazy", "strict")
        self.requires_path_support = path_mode == "strict"
        self.match_call_id = match_call_id
        self.replicated = replicated  # removed bindings leave tombstones
        self.node = node
        self.tag = tag
        self.push = push  # None disables push; contacts are then stored unchanged
        self._method_mask_by_allow_header: dict[bytes, int] = {}
        self._validate_settings(when_full, short_expires, path_mode, retry_after)

    def _validate_settings(self, when_full: str, short_expires: str, path_mode: str, retry_after: int) -> None:
        max_expires = self.max_expires
        for is_valid, message in (
            (0 <= self.min_expires <= max_expires, "min_expires must be between 0 and max_expires"),
            (max_expires <= MAX_EXPIRES_SECONDS, f"max_expires must be at most {MAX_EXPIRES_SECONDS}"),
            (
                self.min_expires <= self.default_expires <= max_expires,
                "default_expires must be between min_expires and max_expires",
            ),
            (self.nat_expires >= 0, "nat_expires must not be negative"),
            (0 <= self.expires_jitter < 1, "expires_jitter must be at least 0 and below 1"),
            (
                0 < self.max_contacts <= MAX_CONTACTS_PER_REGISTER,
                f"max_contacts must be between 0 and {MAX_CONTACTS_PER_REGISTER}",
            ),
            (when_full in ("replace", "refuse"), "when_full must be replace or refuse"),
            (short_expires in ("refuse", "raise"), "short_expires must be refuse or raise"),
            (path_mode in _PATH_MODES, f"path_mode must be one of {', '.join(_PATH_MODES)}"),
            (retry_after >= 0, "retry_after must not be negative"),
            (self.cseq_delay >= 0, "cseq_delay must not be negative"),
            (0 < self.node <= 0xFFFF, "the node's id must be between 1 and 65535"),
            (len(self.tag) <= MAX_SHARING_TAG_BYTES, f"a tag must have at most {MAX_SHARING_TAG_BYTES} bytes"),
        ):
            if not is_valid:
                raise ValueError(message)

    def allow_header_to_method_mask(self, allow_header: bytes) -> int:
        """Convert the value of an Allow header to a bit mask of SIP methods. Results are cached,
        because few distinct values occur.
        """
        mask = self._method_mask_by_allow_header.get(allow_header)
        if mask is None:
            mask = methods_mask(allow_header)
            if len(allow_header) > MAX_MEMOIZED_INPUT_BYTES:
                return mask
            if len(self._method_mask_by_allow_header) >= _ALLOW_HEADER_CACHE_SIZE:
                self._method_mask_by_allow_header.clear()
            self._method_mask_by_allow_header[allow_header] = mask
        return mask

    def is_too_brief(self, seconds: int) -> bool:
        """Return True if an expiry of `seconds` is rejected with 423 (RFC 3261 §10.3, step 7)."""
        return (
            self.rejects_short_expires_with_423
            and 0 < seconds < self.min_expires
            and seconds < _NEVER_TOO_BRIEF_EXPIRES_S
        )

    def granted_expires(self, seconds: int) -> int:
        """Return the registration expiry granted for a request of `seconds`, which must be above 0.

        The value is limited to the configured range and then shortened by a random jitter. Some phones ask for
        what they were last granted, which must not shrink again. So only round values are shortened, to values that
        are not round.
        """
        if seconds < self.min_expires:
            return self.min_expires
        if seconds > self.max_expires:
            seconds = self.max_expires
        elif seconds % _ROUND_EXPIRES_S:
            return seconds
        fraction: float = self.random_float()
        jitter_s = seconds * self.expires_jitter * fraction
        shortened = seconds - int(jitter_s)
        if shortened < seconds and shortened % _ROUND_EXPIRES_S == 0:
            shortened += 1
        return shortened if shortened > self.min_expires else self.min_expires
