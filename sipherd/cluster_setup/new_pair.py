"""Derives the configuration of a further pair from that of an existing one, for `sipherd cluster join`.

`homes` in `[[cluster.further]]` says which nodes form each pair, and which virtual IP they have.
"""

from __future__ import annotations

import json
import re
import tomllib
from itertools import count, islice
from typing import Any

from proxy.errors import SipherdError
from sipherd.cluster_setup.toml_edit import set_setting
from workers.settings.sections import Config
from workers.settings.value_types import parse_endpoint


def list_other_pairs(config: Config) -> dict[int, str]:
    """Return the host of each node that only a further cluster lists."""
    return {
        node: url.host
        for cluster in config.cluster.further
        for node, url in cluster.peers.items()
        if node not in config.cluster.peers
    }


def adapt_to_pair(text: str, node_id: int) -> tuple[str, list[str]]:
    """Return the configuration for a node's pair, and a note for each line that may need the operator."""
    settings = tomllib.loads(text)
    cluster = settings["cluster"]
    shared = next(each for each in cluster["further"] if str(node_id) in each.get("peers", ()))
    homes = shared.get("homes", {})
    home = next((address for address, nodes in homes.items() if node_id in nodes), None)
    tags = [(name, tag["address"]) for name, tag in cluster.get("tags", {}).items() if "address" in tag]
    if home is None or len(tags) != 1 or not all(str(node) in shared["peers"] for node in homes[home]):
        raise SipherdError(
            f"node {node_id} belongs to another pair. That needs one virtual IP per pair, and [[cluster.further]] must "
            "list its nodes in `peers` and `homes`: see docs/ha-data-centres.md#add-a-pair"
        )
    tag_name, old_ip = tags[0]
    new_ip = parse_endpoint(home).host
    peers = ", ".join(f"{node} = {json.dumps(shared['peers'][str(node)])}" for node in homes[home])
    text = set_setting(text, "cluster", "peers", f"{{ {peers} }}")
    text = set_setting(text, "cluster", "tags", f'{{ {json.dumps(tag_name)} = {{ address = "{new_ip}" }} }}')
    text = set_setting(text, "cluster", "id", str(_choose_cluster_id(cluster, list(homes).index(home))))
    old_address = re.compile(rf"(?<![\w.:]){re.escape(old_ip)}(?![\w.])")
    for transport, listeners in settings.get("listen", {}).items():
        if old_address.search(value := json.dumps(listeners)):
            text = set_setting(text, "listen", transport, old_address.sub(new_ip, value))
    notes = [
        f"Line {number} still has {old_ip}, the other pair's virtual IP"
        for number, line in enumerate(text.splitlines(), 1)
        if old_address.search(line) and not line.startswith(("homes", "#"))
    ]
    return text, [f"This node belongs to a new pair, with the virtual IP {new_ip}", *notes]


def _choose_cluster_id(cluster: dict[str, Any], position: int) -> int:
    """Number the pairs in the order of `homes`, so that both nodes of a pair choose the same ID."""
    taken = {each["id"] for each in cluster["further"]}
    free_ids = (number for number in count(1) if number not in taken)
    return next(number for number in islice(free_ids, position, None) if number != cluster.get("id", 1))
