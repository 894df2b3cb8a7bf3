"""Tenants: with `[auth] use_domain`, each local domain is one customer. No other module compares them."""

from __future__ import annotations

from proxy.registrar.domains import Domains, is_ip_address


def has_several_tenants(domains: Domains) -> bool:
    """Return True if more than one customer shares this server. Its IP addresses are no tenants."""
    if not domains.has_per_domain_users:
        return False
    if domains.wildcard_domains:
        return True
    first = b""
    for domain in domains.domain_by_host.values():
        if domain != first and not is_ip_address(domain):
            if first:
                return True
            first = domain
    return False


def are_in_same_tenant(domains: Domains, aor: bytes, other_aor: bytes) -> bool:
    """Return True if two AoRs or domains belong to the same customer. An empty one could be anybody's."""
    domain = aor[aor.rfind(b"@") + 1 :]
    other_domain = other_aor[other_aor.rfind(b"@") + 1 :]
    if (domain == other_domain and len(domain) > 0) or not has_several_tenants(domains):
        return True
    tenant = domains.local_domain_for_host(domain)
    return tenant is not None and tenant == domains.local_domain_for_host(other_domain)


def is_any_in_other_tenant(domains: Domains, domain: bytes, aors: list[bytes]) -> bool:
    """Return True if one of `aors` belongs to another customer than `domain`."""
    return not all(are_in_same_tenant(domains, domain, aor) for aor in aors)
