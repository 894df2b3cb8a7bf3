"""The local domains and addresses, and the mapping from URIs to AoR keys.

A URI with one of our IP addresses refers to the first domain, so that alice@192.0.2.1 and
alice@example.org have the same bindings. If all domains share their users (`has_per_domain_users`
is False), a user who is not registered in one domain is looked up in the others.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from proxy.limits.bounds import MAX_FALLBACK_LOOKUP_DOMAINS
from proxy.sip.uri import Uri, aor_key, canonical_ipv6


class Domains:
    """The domains that this server is responsible for, checked on every request.

    Further domains are loaded from the database's `domain` table at runtime, with `load_rows`.

    Args:
        configured_domains: The domains in the configuration; they may include our IP addresses.
        has_per_domain_users: If True, alice in one domain and alice in another are different users.
        machine_host_names: The names of this machine, which are treated like its addresses.
        accepts_any_domain: If True, users of other domains may register too. Their domains do not
            become local.
    """

    def __init__(
        self,
        configured_domains: Iterable[bytes],
        has_per_domain_users: bool = True,
        machine_host_names: Iterable[bytes] = (),
        accepts_any_domain: bool = False,
    ) -> None:
        self.configured_domains = [normalize_domain(domain) for domain in configured_domains]
        self.machine_host_names: list[bytes] = []
        self.default_domain = next((name for name in self.configured_domains if not is_ip_address(name)), b"")
        self.has_per_domain_users = has_per_domain_users
        self.accepts_any_domain = accepts_any_domain
        self._domain_of_machine = self.default_domain or b"".join(self.configured_domains[:1])
        # the domain in the AoR of a user whose host is not local; if empty, the AoR keeps that host
        self.domain_for_foreign_users = (
            self._domain_of_machine if accepts_any_domain and not has_per_domain_users else b""
        )
        self.domain_table_rows: Sequence[Sequence[bytes | None]] = ()
        self.add_hosts(machine_host_names)

    def add_hosts(self, hosts: Iterable[bytes]) -> None:
        """Add host names of this machine to the names that count as local."""
        known_hosts = (*self.configured_domains, *self.machine_host_names)
        self.machine_host_names += [host for host in dict.fromkeys(hosts) if host not in known_hosts]
        self.load_rows(self.domain_table_rows)

    def load_rows(self, rows: Sequence[Sequence[bytes | None]]) -> None:
        """Replace the database domains with rows of (domain, attrs, accept_subdomain)."""
        self.domain_table_rows = rows
        parent_domains = set()
        domains = []
        for row in rows:
            name = normalize_domain(row[0] or b"")
            if name:
                domains.append(name)
                if (row[2] or b"0") != b"0":
                    parent_domains.add(name)
        self.wildcard_domains = frozenset(parent_domains)  # domains whose subdomains are local too
        domain_by_host = dict.fromkeys(self.machine_host_names, self._domain_of_machine)
        for name in (*self.configured_domains, *domains):
            domain_by_host[name] = self.default_domain if self.default_domain and is_ip_address(name) else name
        self.domain_by_host = domain_by_host
        self.served = frozenset(domain_by_host)  # replaced by a new object on every change
        # Other hosts under which a user may be registered: addresses, and domains unless they have
        # separate users.
        standalone_hosts = [name for name in domain_by_host if domain_by_host[name] == name]
        if self.has_per_domain_users:
            standalone_hosts = [name for name in standalone_hosts if is_ip_address(name)]
        self.fallback_domains = standalone_hosts[:MAX_FALLBACK_LOOKUP_DOMAINS]

    def is_local_host(self, host: bytes) -> bool:
        """Return True if `host` is a local domain or address."""
        return self.local_domain_for_host(host) is not None

    def local_domain_for_host(self, host: bytes) -> bytes | None:
        """Return the local domain that a URI's host maps to, or None if the host is not local."""
        domain = self.domain_by_host.get(host)
        return self._find_domain_by_inexact_match(host) if domain is None else domain

    def _find_domain_by_inexact_match(self, host: bytes) -> bytes | None:
        """Return the local domain for a `host` that has no exact match, or None.

        This recognises a name with a trailing dot, a non-canonical IPv6 address, and a subdomain of
        a domain that accepts subdomains. A subdomain is returned as a domain of its own.
        """
        if b":" in host:
            return self.domain_by_host.get(canonical_ipv6(host))
        if host.endswith(b"."):  # a fully qualified name (RFC 1034 §3.1)
            host = host[:-1]
        domain = self.domain_by_host.get(host)
        if domain is None and self.wildcard_domains and self._is_local_subdomain(host):
            return host
        return domain

    def _is_local_subdomain(self, host: bytes) -> bool:
        """Return True if `host` is a subdomain of a domain that accepts subdomains."""
        while True:
            _, dot, host = host.partition(b".")
            if not dot:
                return False
            if host in self.wildcard_domains:
                return True

    def aor_key_for_uri(self, uri: Uri) -> bytes:
        """Return the location table key (AoR) for a URI."""
        domain = self.local_domain_for_host(uri.host) or self.domain_for_foreign_users
        return aor_key(uri, domain)

    def alternative_aor_keys(self, uri: Uri) -> list[bytes]:
        """Return the other AoRs under which to look for a user if `uri` has no binding.

        These are the user at the URI's own host, as OpenSIPS stores a user of an address, and the same user in each of
        `fallback_domains`. The list is empty if `uri` does not name a local user.
        """
        aors: list[bytes] = []
        if not uri.is_sip or not uri.user or self.local_domain_for_host(uri.host) is None:
            return aors
        aor = self.aor_key_for_uri(uri)
        keys = [aor_key(uri)] + [aor_key(uri, domain) for domain in self.fallback_domains]
        for key in keys:
            if key != aor and key not in aors:
                aors.append(key)
        return aors


def normalize_domain(domain: bytes) -> bytes:
    """Normalize a domain name: strip whitespace and a trailing dot, and lower-case it."""
    return domain.strip().lower().removesuffix(b".")


def is_ip_address(host: bytes) -> bool:
    """Return True if `host` is an IP address rather than a name such as "pbx1"."""
    if b":" in host:
        return True
    return host[-1:].isdigit() and host.rpartition(b".")[2].isdigit()
