from proxy.api.public.server cimport create_public_server_api
from proxy.sip.grammar cimport as_bytes, ensure_str
from proxy.sip.uri cimport parse_uri
