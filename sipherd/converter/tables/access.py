"""The script converter's table of OpenSIPS and Kamailio functions for authentication, access
control, gateways and external services, with their sipherd equivalents.

functions.py describes the format.
"""

from typing import Final

FUNCTION_CONVERSION_TABLE: Final = r"""
authorize() removes the credentials that it has verified | consume_credentials
    consume_credentials
await request.authorize() | authorize safety
    auth_check (*, *, [0-3]) $rc
    www_authorize proxy_authorize www_authenticate proxy_authenticate (*, *) $rc
await request.authorize(password=) | authorize safety
    pv_auth_check (*, *, \d+, [0-3]) $rc
    pv_www_authenticate pv_proxy_authenticate (*, *, \d+) $rc
    pv_www_authorize pv_proxy_authorize (*) $rc
request.challenge() | challenge
    www_challenge proxy_challenge auth_challenge (*, 0|1|auth)
use request.challenge(), which builds the header | missing calls
    auth_get_www_authenticate
request.headers | has_credentials
    has_credentials (*)
a comparison with the authenticated user | check_identity safety
    db_check_to db_check_from check_to check_from
request.is_local(uri) | is_local safety
    is_myself is_domain_local lookup_domain (*)
    is_uri_host_local is_from_local
request.check_source_address(group) | check_address safety
    allow_source_address (*)
    allow_address (*, \$si, \$sp|0)
    check_source_address (*, *, *)
    check_address (*, \$si, \$sp|0, any|\$\(?(pr|socket_in\(proto).*, *, *)
await request.check_trusted() | check_address safety
    allow_trusted (\$si, \$pr(oto)?)
request.source_group | source_group safety
    allow_source_address_group
    get_source_group (*)
[flood], or a counter per source in the policy | flood_check
    pike_check_req $rc
request.rate_limit(name, limit) | rate_limit
    rl_check (*, *, taildrop|red)
    pl_check (*, taildrop|red, *)
sipherd rejects other HTTP requests by itself | done
    xhttp_reply ([45]\d\d, ...)
sipherd has its own HTTP interface: see [control] http | remark comfort
    jsonrpc_dispatch dispatch_rpc xmlrpc_reply
set [webhook] url, or use request.http_post() | missing records
    raise_event subscribe_event mq_add
use await request.http_get(url) with the full URL | missing calls
    http_connect http_client_request
copy the patterns from the file into the policy | missing safety
    allow_uri pcre_match_group allow_routing allow_register allow_refer_to
put these addresses into a group of the table address | missing safety
    cluster_check_addr
write a @sipherd.password_source function | missing safety
    ldap_search ldap_result radius_send_auth aka_www_authorize radius_www_authorize
    radius_proxy_authorize
compare the user with the table uri by request.sql_query() | missing safety
    db_is_to_authorized db_is_from_authorized
implement the allow or deny lists in the policy | missing safety
    check_user_blacklist check_blacklist check_user_whitelist check_whitelist
    check_global_blacklist check_fraud secf_check_ip secf_check_ua secf_check_from_hdr
    secf_check_to_hdr secf_check_contact_hdr secf_check_dst secf_check_sqli_all
    secf_check_country
use the Python package maxminddb for GeoIP lookups | missing safety
    mmg_lookup geoip2_match
use request.attest() and request.verify_caller() | missing safety
    stir_shaken_auth stir_shaken_verify stirshaken_add_identity_with_key
    stirshaken_check_identity secsipid_add_identity secsipid_check_identity
    stirshaken_add_identity stirshaken_check_identity_with_cert
there are no locks; a table's increment() and setdefault() are atomic | remark comfort
    sht_lock sht_unlock lock unlock get_static_lock release_static_lock
request.table("name") only supports access by key | missing calls
    cache_raw_query redis_cmd redis_free sht_rm_name_re sht_rm_name sht_rm_value_re
    sht_iterator_next sht_iterator_start sht_iterator_end sht_match_name sht_has_name
    sht_match_str_value
use request.sql_query() or request.sql_execute() | missing records
    avp_db_store avp_db_delete avp_db_load db_get_user_group speed_dial_lookup
a policy cannot run programs: call an HTTP service instead | missing calls
    exec exec_avp exec_msg exec_dset exec_cmd
port the embedded script to the policy | missing calls
    lua_run lua_exec lua_runstring perl_exec perl_exec_simple python_exec app_python3_exec
    jsdt_exec
relay to the gateway with this registration: see docs/gateways.md | missing calls
    uac_reg_request_to
sipherd counts calls by itself: see sipherd ctl dlg_list | remark comfort
    dlgs_init dlgs_update dlgs_tags_add dlgs_tags_rm (...)
request.count("name") | count comfort
    update_stat ([A-Za-z][\w.-]*, \+?\d+)
use [gateways] with dr_rules | missing calls
    lcr_load load_contacts cr_route cr_next_domain carrier prefix2domain trie_match pdt mt_match
    from_gw from_any_gw inactivate_gw
"""
