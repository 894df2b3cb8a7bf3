"""`sipherd cluster status`."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

from proxy.errors import SipherdError
from sipherd.cluster_admin.switchover import call_server, list_problems
from workers.runtime.archiver_link import CDR_STATUS_ADVICE


def read_status(runtime_dir: Path) -> dict[str, Any]:
    """Return the short form of `cluster_status`."""
    status = call_server(runtime_dir, "cluster_status")
    if not (failover := status.get("Failover")):
        raise SipherdError("the cluster's state is not known yet: try again")
    own_id = status["Clusters"][0]["node_id"]
    return {
        "node": own_id,
        "ready": failover["ready"],
        "nodes": [
            {
                "node": member["node_id"],
                "role": member["role"],
                "virtual_ip": member["has_virtual_ip"],
                "sipherd": member["version"],
            }
            for member in failover["members"]
        ],
        "problems": [problem._asdict() for problem in list_problems(failover)],
        "cdr_warnings": [
            text for text in call_server(runtime_dir, "warnings")["Warnings"] if CDR_STATUS_ADVICE in text
        ],
    }


def describe_status(status: dict[str, Any]) -> Iterator[str]:
    """Yield the lines below the table of nodes."""
    yield f"This is node {status['node']}. " + ("A failover would succeed." if status["ready"] else "Problems:")
    for problem in status["problems"]:
        yield f"  {problem['kind']}: {problem['text']}"
    for text in status["cdr_warnings"]:  # they do not affect a failover
        yield f"Warning: {text}"
