from proxy.features.home_nodes.forwarding cimport filter_reachable_bindings
from proxy.features.policy_tools.ratelimit cimport check_rate_limit
from proxy.sip.grammar cimport as_bytes, ensure_str
from proxy.sip.uri cimport parse_uri
