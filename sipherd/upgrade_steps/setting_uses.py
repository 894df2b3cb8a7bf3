"""The conditions on the settings that are too long for the table of rules."""

from __future__ import annotations

import os
from collections.abc import Iterator

from proxy.gateways.roles import VOICEMAIL, derive_role
from proxy.registrar.domains import is_ip_address
from sipherd.upgrade_steps.installation import Installation, Place
from workers.settings.likely_mistakes import find_sets_without_role


def has_sql_database(installation: Installation) -> bool:
    """Return True if the server uses an SQL database."""
    return installation.config.needs_storage_process and bool(installation.config.storage.sql_urls)


def has_own_legacy_secret(installation: Installation) -> bool:
    """Return True if a single node has the file `legacy-secret`. In a cluster, that file is an error."""
    config = installation.config
    return not config.cluster.is_clustering_enabled and os.path.exists(config.node.runtime_dir / "legacy-secret")


def shares_users_by_default(installation: Installation) -> bool:
    """Return True if 1.4 looks a user up in all domains, and there may be several, as in the `domain` table."""
    config = installation.config
    names = [domain for domain in config.node.domains if not is_ip_address(domain.encode())]
    is_default = not config.auth.enabled and installation.omits("auth", "use_domain")
    return is_default and (len(names) > 1 or has_sql_database(installation))


def starts_replicating_users(installation: Installation) -> bool:
    """Return True if the default of `[cluster] provisioned` becomes true."""
    return installation.omits("cluster", "provisioned") and bool(installation.config.cluster.provisioned)


def starts_sharing_calls(installation: Installation) -> bool:
    """Return True if the cluster's only tag becomes the default of `sharing_tag`."""
    is_named = installation.get_written("dialog", "sharing_tag") or installation.get_written("location", "sharing_tag")
    return bool(installation.config.dialog.sharing_tag) and not is_named


def find_reason_for_tracking(installation: Installation) -> list[Place]:
    """Return the first of the sections that switch dialog tracking on."""
    sections = [name for name in ("dialog", "gateways", "auth", "media", "webhook") if not installation.omits(name)]
    return [installation.locate_setting(name) for name in sections[:1]]


def find_default_seeds(installation: Installation) -> Iterator[Place]:
    """Yield each cluster in which this node becomes a seed."""
    cluster = installation.config.cluster
    for index, member in enumerate(cluster.clusters if cluster.is_clustering_enabled else (), -1):
        if "seed" not in member.model_fields_set:
            yield installation.locate_setting("cluster", *(() if member is cluster else ("further", str(index))))


def find_unclear_sets(installation: Installation) -> Iterator[Place]:
    """Yield each gateway set that becomes a carrier only because nothing shows its role."""
    script = installation.script
    if script is not None and script.has_default_checks:
        for name in find_sets_without_role(installation.config, script.recorder_sets):
            yield installation.locate_setting("gateways", name, name=name)


def find_voicemail_sets(installation: Installation) -> Iterator[Place]:
    """Yield each gateway set that gets the role `voicemail`."""
    for name, gateway_set in installation.config.gateways.items():
        if derive_role(name, gateway_set, frozenset()) == VOICEMAIL:
            yield installation.locate_setting("gateways", name, name=name)


def find_new_ringing_limits(installation: Installation) -> Iterator[Place]:
    """Yield each gateway set that gets a post-dial delay limit. The limit needs a spare gateway."""
    for name, gateway_set in installation.config.gateways.items():
        has_spare = len(gateway_set.members) > 1 or any(each.each_address for each in gateway_set.members.values())
        if (has_spare or gateway_set.table) and installation.omits("gateways", name, "ringing_within"):
            yield installation.locate_setting("gateways", name, name=name)
