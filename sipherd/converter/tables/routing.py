"""The converter's table of the OpenSIPS and Kamailio script functions that choose a destination,
relay a request or respond to it.

The format of the table is described in sipherd/converter/tables/functions.py.
"""

from typing import Final

FUNCTION_CONVERSION_TABLE: Final = r"""
request.relay() | relay
    t_relay t_relay_to t_relay_to_udp t_relay_to_tcp t_relay_to_tls forward (*, *)
relay() tries the contacts in the order of their q values | serial_forking
    t_load_contacts (0)
    serialize_branches (0|1|true|false)
relay() tries the contacts in the order of their q values | next_contacts
    t_next_contacts next_branches $rc
request.relay([first, second]) | append_branch
    append_branch km_append_branch append_msg_branch (*)
the code after `await request.relay()` | arm
    t_on_failure (*)
@sipherd.on_reply | arm
    t_on_reply (*)
a function that runs for each target | arm
    t_on_branch (*)
request.values | t_is_set
    t_is_set ((failure|branch|onreply)_route)
each type of route has its own functions | route_type
    is_request is_reply t_is_branch_route t_is_failure_route t_is_request_route t_is_reply_route
result.status, result.response | response_test
    t_check_status (*)
    t_any_replied t_branch_timeout t_any_timeout t_branch_replied
    t_local_replied (all|last|branch)
request.cancelled | bool
    t_is_canceled t_was_cancelled t_is_cancelled
request.relay(timeout=, response_timeout=) | t_set_fr
    t_set_fr (*, *)
    t_reset_fr
request.relay(continue_on_6xx=True) | disable_6xx
    t_set_disable_6xx (0|1)
request.reply(404, "Not here") | reply
    sl_send_reply send_reply t_reply sl_reply t_send_reply (*, *)
    send_reply_with_body t_reply_with_body (*, *, *)
request.reply(200) | options_reply
    options_reply
relay() and save() send their own error responses | reply_error
    sl_reply_error t_reply_error send_reply_error
request.reply(headers=) | append_to_reply
    append_to_reply (*)
reply.change_status(486) | change_status
    change_reply_status (*, *)
request.save() | save
    save (*, (0x)?0*[0-7]|([mfr ,]|(memory|force|no)-\w+|p\d|path-[ols]\w+|(c|max-c\w+=)\d+)+) $rc
request.lookup() | lookup
    lookup (*, (?-i:[mb]+)|(method-filtering|no-branches|,| )+|.*[$:].*, *)
    mid_registrar_lookup (*)
request.lookup(uri) | registered
    registered is_registered (*, *)
    reg_fetch_contacts (*, *, *)
sipherd remembers the source address of a party behind NAT, and sends requests there | ruri_alias
    handle_ruri_alias
request.values["destination"] | is_next_hop_set
    isdsturiset
sipherd creates transactions by itself | new_transaction
    t_newtran
sipherd creates and ends transactions by itself | done
    t_release
    t_set_auto_inv_100 (1)
the caller gets the last failure response unless the policy responds or relays | remark comfort
    t_drop_replies
sipherd opens, keeps and closes connections by itself | done
    set_reply_close set_reply_no_connect set_forward_no_connect set_forward_close force_tcp_alias
    tcp_keepalive_enable tcp_keepalive_disable (...)
[streams] idle_seconds applies to all connections without a registration | remark calls
    tcp_set_connection_lifetime
sipherd accepts WebSocket connections on [listen] ws and wss | done
    ws_handle_handshake
it only affects the debug log | done
    script_trace setdebug resetdebug (...)
sipherd uses the timers and the DNS failover of the RFCs for every request | remark comfort
    t_set_max_lifetime t_set_retr t_set_disable_failover udp_mtu_try_proto
a request that matches a transaction never reaches the policy | check_transaction
    t_check_trans t_precheck_trans t_is_retr_async_reply t_lookup_request t_lookup_cancel
    t_relay_cancel
username and password of a gateway | uac_auth
    uac_auth uac_auth_mode (...)
request.change_uri(user=) | change_user
    strip strip_tail prefix rewriteuser setuser (*)
request.change_uri(host=, port=) | change_host
    rewritehost rewritehostport rewriteport sethost sethostport setport (*)
re.sub(pattern, text, request.uri.user) | substitute_uri
    subst_uri subst_user (*)
request.uri = uri | set_uri
    rewriteuri seturi (*)
    revert_uri
request.relay(next_hop=) | set_next_hop
    setdsturi set_dsturi (*)
    resetdsturi
request.relay(socket=) | send_socket
    force_send_socket set_send_socket (*)
await request.sql_query() | alias_lookup
    alias_db_lookup (\w+, d)
await request.sql_query() | speed_dial
    sd_lookup (\w+)
use await request.alias_lookup(), which rewrites the Request-URI | missing calls
    alias_db_find
assign the whole URI to request.uri | missing calls
    add_uri_param del_uri_param uri_param uri_param_rm uri_param_add ruri_has_param
    ruri_add_param ruri_del_param rewriteuserpass
a Python function | route_exists
    route_exists check_route_exists route_if_exists (*)
await request.sleep(seconds) | sleep
    usleep sleep async_sleep (*)
await | async
    async (*, *)
await request.accept_subscription() | handle_subscribe
    handle_subscribe
this needs a presence server | missing comfort
    handle_publish pres_refresh_watchers pres_update_watchers rls_handle_subscribe
    rls_handle_notify pua_update_contact
sipherd nodes replicate by [cluster], not by SIP or script messages | remark calls
    cluster_broadcast_req dmq_handle_message sip_replicate t_replicate dmq_process_message
configure [push]: relay() then sends push notifications and waits for the phones | missing calls
    ts_store ts_append ts_append_to t_suspend t_continue t_wait_for_new_branches
    t_inject_branches wait_for_event
request.b2bua() | b2bua
    b2b_init_request (*)
request.translate(number, plan=1) | dialplan
    dp_translate dp_match dp_replace (\d+|\$.*, *, *, \$.*) $rc
request.send_request("NOTIFY", uri) | send_request
    uac_req_send
use the command ul_rm | missing calls
    unregister ul_rm reg_send_reply_contacts
request.select_gateways("dispatcher:1") | dispatch
    ds_select_dst ds_select_domain (\d+|\$.*, \d|11, \d+|f|f? ?M ?\d+, default, \d+) $rc
request.select_gateways("load_balancer:1") | load_balance
    load_balance lb_start lb_start_or_next (*, [^;]*) $rc
request.select_gateways(request.routes()) | do_routing
    do_routing (\d+|\$.*) $rc
request.select_gateways(request.routes()) | load_gws
    load_gws (\d+|\$.*, *, \$fu)
request.relay_to(gateway) | next_gateway
    ds_next_dst ds_next_domain lb_next use_next_gw next_gw $rc
call request.select_gateways() for each set in turn | missing calls
    ds_select_routes ds_select
request.routes() selects gateways by dr_rules only | missing calls
    route_to_carrier route_to_gw
request.mark_down(gateway) | mark_gateway
    ds_mark_dst (i?p|[ti]p?)
    lb_disable_dst lb_disable dr_disable
request.find_gateway(host, port) | find_gateway safety
    ds_is_from_list (*, [0-3])
    ds_is_in_list lb_is_destination (*, *, -?\d+|\$.*)
    is_from_gw (-1|\d+, n)
    dr_is_gw (\$si, -1, n)
ENUM and DNS queries are not supported | missing calls
    enum_query enum_pv_query isn_query dns_query
"""
