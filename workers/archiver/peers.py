"""Lists the nodes with which the archiver exchanges CDRs."""

from __future__ import annotations

from collections.abc import Collection

import orjson

from workers.runtime.child import ChildProcessContext
from workers.settings.replicated_data import CLUSTER_CONTENTS_DIALOGS
from workers.settings.sections import Config


def list_peers(context: ChildProcessContext, last_known: Collection[int]) -> set[int]:
    """Return the IDs of all peers. `last_known` applies until the clusterer has read them from the database."""
    cluster, page = context.config.cluster, context.tables.cluster_status
    if not cluster.from_database:
        return {node for each in cluster.clusters for node in each.peers}
    clusters = orjson.loads(page.read() or b"{}").get("clusters", ()) if page is not None else ()
    return {node["node_id"] for each in clusters for node in each["list"]["Nodes"]} or set(last_known)


def list_dialog_peers(config: Config, peers: Collection[int]) -> set[int]:
    """Return the IDs of the peers that replicate dialogs. `peers` applies if the database lists the nodes."""
    return {
        node
        for each in config.cluster.clusters
        if CLUSTER_CONTENTS_DIALOGS in config.replicated_data_kinds(each)
        for node in (peers if config.cluster.from_database else each.peers)
    }
