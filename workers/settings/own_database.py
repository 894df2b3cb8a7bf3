"""The default of `[cluster] provisioned`: nodes replicate their users if each has its own database."""

from __future__ import annotations

from ipaddress import ip_address
from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit

if TYPE_CHECKING:
    from workers.settings.sections import Config

_LOCAL_HOSTS: Final = (None, "localhost", "127.0.0.1", "::1")


def has_local_databases(config: Config) -> bool:
    """Return True if the node uses SQL databases, and all of them are on its machine."""
    urls = config.storage.sql_urls if config.needs_storage_process else ()
    return bool(urls) and all(urlsplit(url).hostname in _LOCAL_HOSTS for url in urls)


def leaves_replication_open(config: Config) -> bool:
    """Return True if a cluster node has its users on its own machine, and `provisioned` is not set."""
    is_unset = config.cluster.is_clustering_enabled and "provisioned" not in config.cluster.model_fields_set
    return is_unset and bool(config.auth.enabled or config.control.api_tokens) and has_local_databases(config)


def is_on_one_machine(config: Config) -> bool:
    """Return True if the cluster's traffic cannot leave this machine."""
    return config.cluster.bind is not None and ip_address(config.cluster.bind.host).is_loopback


def can_replicate_by_default(config: Config) -> bool:
    """Return True if the database is certainly this node's own, and the users' credentials can be sent safely.

    A local database server may be a proxy or a replica, to which a second replication would write each row twice.
    """
    is_sqlite = all(url.startswith("sqlite") for url in config.storage.sql_urls)
    return is_sqlite and (not config.cluster.insecure or is_on_one_machine(config))
