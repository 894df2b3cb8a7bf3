from proxy.features.home_nodes.forwarding cimport filter_reachable_bindings
from proxy.sip.grammar cimport as_bytes, as_text
from proxy.sip.uri cimport parse_uri
