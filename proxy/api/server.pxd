from proxy.features.home_nodes.forwarding cimport live_bindings
from proxy.sip.uri cimport parse_uri
