from proxy.features.home_nodes.forwarding cimport filter_reachable_bindings
from proxy.sip.uri cimport parse_uri
