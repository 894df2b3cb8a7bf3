"""Decides whether a worker waits for the tables `domain` and `address`."""

from __future__ import annotations

from proxy.features.auth.required_tables import DatabaseReadinessGate
from workers.policy.policy_script import RoutingScript
from workers.settings.certain_mistakes import is_bundled_policy
from workers.settings.sections import Config


def create_readiness_gate(config: Config, script: RoutingScript) -> DatabaseReadinessGate | None:
    """Return the gate, or None if the node has no database that could hold these tables."""
    # The bundled policy only trusts the addresses, so it is safe without them.
    has_lookup = not script.referenced_identifiers.isdisjoint(("check_source_address", "source_group"))
    reads_addresses = has_lookup and not is_bundled_policy(config.routing.script)
    # The default database is a local file, which is either readable or has not been created.
    has_database = "urls" in config.storage.model_fields_set or reads_addresses
    if not (config.needs_storage_process and config.storage.sql_urls and has_database):
        return None
    return DatabaseReadinessGate(config.auth.enabled, reads_addresses)
