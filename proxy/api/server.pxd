from proxy.features.home_nodes.forwarding cimport still_there
from proxy.sip.uri cimport parse_uri
