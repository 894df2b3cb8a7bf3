"""Table of the OpenSIPS and Kamailio functions, with their equivalents in sipherd.

A row starts with sipherd's equivalent, or with the reason why none is needed, and a mode:

`done`: The call needs no code. In a condition it is true.

`remark SEVERITY`: The call gets no code, and is reported. SEVERITY says what it affects.

`missing SEVERITY`: The call is reported, and a request that reaches it is rejected.

`bool`, `act`: The equivalent is the code, as a condition or as a statement.

Any other mode is the name of the handler that generates the code (see calls.py).

The indented lines list the functions. Parentheses hold one regular expression per argument for the
values that are understood: `*` is any value, and `...` any further arguments. Every other argument
is reported. `$rc` marks functions whose return codes say more than sipherd can tell.

Functions that only compute values are in value_functions.py. Any other function is reported.
"""

from __future__ import annotations

from typing import Final, NamedTuple

SEVERITY_SECURITY = "safety"
SEVERITY_ROUTING = "calls"
SEVERITY_RECORDS = "records"
SEVERITY_MINOR = "comfort"
SEVERITIES: Final = (
    SEVERITY_SECURITY,
    SEVERITY_ROUTING,
    SEVERITY_RECORDS,
    SEVERITY_MINOR,
)  # most severe first


def split_words(text: str) -> tuple[str, ...]:
    """Split a whitespace-separated string into a tuple of words."""
    return tuple(text.split())


class NameMapping(NamedTuple):
    """Table entry that maps an OpenSIPS or Kamailio name to its sipherd equivalent."""

    name: str
    sipherd_equivalent: str
    conversion_mode: str
    severity: str = SEVERITY_ROUTING
    arguments: tuple[str, ...] = ()
    has_multiple_error_codes: bool = False


FUNCTION_TABLE_TEXT: Final = r"""
request.method == "INVITE" | is_method
    is_method (*)
request.in_dialog | has_totag
    has_totag
request.came_by_our_route, request.has_route | loose_route
    loose_route $rc
    loose_route_mode (0|1) $rc
request.came_by_our_route | bool
    topology_hiding_match
request.from_caller | is_direction
    is_direction (upstream|downstream)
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
the number of Via headers | is_first_hop
    is_first_hop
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
    save (*, (0x)?0*[0145]|(m(emory-only)?|f(orce-registration)?|p[012]|path-[ols]\w+|,| )+) $rc
request.lookup() | lookup
    lookup (*, m|method-filtering|.*[$:].*, *)
request.lookup(uri) | registered
    registered is_registered (*, *)
    reg_fetch_contacts (*, *, *)
request.record_route() | record_route
    record_route
    record_route_preset record_route_advertised_address (...)
request.headers.append("X-Name", value) | add_header
    append_hf insert_hf (*, *)
del request.headers["X-Name"] | remove_header
    remove_hf remove_hf_re remove_hf_glob (*)
request.headers.add("Diversion", uri) | add_diversion
    add_diversion (*, *)
request.body, request.sdp | has_body
    has_body has_body_part (*)
    sdp_content
request.sdp | sdp
    is_audio_on_hold $rc
    sdp_with_media sdp_remove_codecs_by_name sdp_keep_codecs_by_name codec_delete (*)
request.replace_body(body, content_type) | set_body
    set_body (*, *)
    remove_body strip_body
request.dialog.set_variable(name, value) | route_parameter
    add_rr_param check_route_param (*)
sipherd responds to the source address of a party behind NAT: see docs/migrate.md | done
    force_rport add_local_rport
sipherd remembers the source address of a party behind NAT, and sends requests there | done
    fix_nated_register
sipherd remembers the source address of a party behind NAT, and sends requests there | ruri_alias
    handle_ruri_alias
sipherd remembers the source address of a party behind NAT, and sends requests there | fix_contact
    fix_contact fix_nated_contact add_contact_alias set_contact_alias add_rcv_param (0|1)
[nat] ping sends keepalives only to registered contacts behind NAT | remark comfort
    nat_keepalive
a test of Via, Contact and SDP | nat_test
    nat_uac_test client_nat_test (*)
request.sdp.text | fix_nated_sdp
    fix_nated_sdp ((0x)?0*(2|8|10|a)|(rewrite-(media|origin)-ip,? ?)+, *)
request.values["destination"] | is_next_hop_set
    isdsturiset
request.anchor_media() | anchor_media
    rtpengine_manage rtpengine_offer rtpengine_answer (*)
    rtpproxy_offer rtpproxy_answer rtpproxy_manage rtpproxy_engage engage_rtp_proxy ([cflorsw]*)
    rtp_relay_engage (rtpengine|rtpproxy)
    start_recording rtpproxy_start_recording rtpengine_start_recording
sipherd releases the media relay when the call ends | done
    rtpengine_delete rtpproxy_unforce rtpproxy_destroy unforce_rtp_proxy (...)
request.anchor_media(relay_set=1) | media_set
    set_rtpengine_set rtpengine_use_set set_rtp_proxy_set (*)
request.max_forwards | max_forwards
    mf_process_maxfwd_header maxfwd_process is_maxfwd_lt (*)
sipherd has its own checks for malformed messages: see docs/migrate.md | done
    sanity_check sipmsg_validate (...)
sipherd creates and ends transactions by itself | done
    t_newtran t_release
    t_set_auto_inv_100 (1)
the caller gets the last failure response unless the policy responds or relays | remark comfort
    t_drop_replies
sipherd opens, keeps and closes connections by itself | done
    set_reply_close set_reply_no_connect set_forward_no_connect set_forward_close force_tcp_alias
    tcp_keepalive_enable tcp_keepalive_disable (...)
[streams] idle_seconds applies to all connections without a registration | remark calls
    tcp_set_connection_lifetime
authorize() removes the credentials that it has verified | consume_credentials
    consume_credentials
sipherd accepts WebSocket connections on [listen] ws and wss | done
    ws_handle_handshake
it only affects the debug log | done
    script_trace setdebug resetdebug (...)
sipherd uses the timers and the DNS failover of the RFCs for every request | remark comfort
    t_set_max_lifetime t_set_retr t_set_disable_failover udp_mtu_try_proto
sipherd handles retransmissions, CANCEL and ACK before the policy runs | check_transaction
    t_check_trans t_precheck_trans t_is_retr_async_reply t_lookup_request t_lookup_cancel
    t_relay_cancel
a Python variable | flag
    setflag resetflag isflagset setbflag resetbflag isbflagset setsflag issflagset resetsflag (*)
await request.authorize() | authorize safety
    auth_check (*, *, 0|1) $rc
    www_authorize proxy_authorize www_authenticate proxy_authenticate (*, *) $rc
await request.authorize(password=) | authorize safety
    pv_auth_check (*, *, 0|1, 0|1) $rc
    pv_www_authenticate pv_proxy_authenticate (*, *, 0|1) $rc
    pv_www_authorize pv_proxy_authorize (*) $rc
request.challenge() | challenge
    www_challenge proxy_challenge auth_challenge (*, 0|1|auth)
use request.challenge(), which builds the header | missing calls
    auth_get_www_authenticate
request.headers | has_credentials
    has_credentials (*)
request.authorize(check_user=True) | check_identity safety
    db_check_to db_check_from check_to check_from
request.create_dialog("B") | create_dialog
    create_dialog ([BPpRrE]+)
    dlg_manage
    dlg_set_property (ka-src|ka-dst)
a test of a dialog flag is reported where it occurs | done
    set_dlg_flag reset_dlg_flag dlg_setflag dlg_resetflag (*)
set [dialog] sharing_tag, or use request.create_dialog(tag=) | remark calls
    set_dlg_sharing_tag
request.create_dialog(timeout=) | dialog_timeout
    dlg_set_timeout (*)
request.dialog is not None | bool
    match_dialog is_known_dlg
request.validate_dialog() == sipherd.Validity.VALID | bool
    validate_dialog $rc
request.fix_route() | act
    fix_route_dialog
request.join_profile(name, value) | profile
    set_dlg_profile unset_dlg_profile is_in_profile ([\w.-]+(/[sb])?, *)
    get_profile_size ([\w.-]+(/[sb])?, *, *)
[dialog] cdr_tables, cdr_file | accounting records
    do_accounting (((db|log)\|?)+, ((cdr|missed|failed)\|?)+, acc)
sipherd writes one CDR per call, and no further records | remark records
    acc_db_request acc_log_request acc_new_leg acc_evi_request acc_request acc_rad_request
    acc_diam_request drop_accounting
request.change_from(name=, uri=) | replace_address
    uac_replace_from (*, *)
request.change_to(name=, uri=) | replace_address
    uac_replace_to (*, *)
sipherd restores From and To by itself | done
    uac_restore_from uac_restore_to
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
set the advertised address in [listen], as in udp = ["10.0.0.1:5060=192.0.2.1:5060"] | remark calls
    set_advertised_address set_advertised_port
request.relay(socket=) | send_socket
    force_send_socket set_send_socket (*)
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
await request.alias_lookup() | alias_lookup
    alias_db_lookup (*)
await request.sql_query() | speed_dial
    sd_lookup (\w+)
use await request.alias_lookup(), which rewrites the Request-URI | missing calls
    alias_db_find
[flood] drops the traffic of a flooding address before the policy runs | flood_check
    pike_check_req
request.rate_limit(name, limit) | rate_limit
    rl_check (*, *, taildrop|red)
    pl_check (*, taildrop|red, *)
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
sipherd marks a gateway as down when it stops responding | done
    ds_mark_dst (i?p|[ti]p?)
    lb_disable_dst lb_disable dr_disable
request.find_gateway(host, port) | find_gateway safety
    ds_is_from_list (*, [0-3])
    ds_is_in_list lb_is_destination (*, *, -?\d+|\$.*)
    is_from_gw (-1, n)
    dr_is_gw (\$si, -1, n)
set [trace] hep, which traces all calls or those of chosen users | remark records
    sip_trace trace sip_trace_mode hlog sip_capture report_capture
sipherd rejects other HTTP requests by itself | done
    xhttp_reply ([45]\d\d, ...)
sipherd has its own HTTP interface: see [control] http | remark comfort
    jsonrpc_dispatch dispatch_rpc xmlrpc_reply
set [webhook] url, or use request.http_post() | missing records
    raise_event subscribe_event mq_add
use await request.http_get(url) with the full URL | missing calls
    http_connect http_client_request
assign the whole URI to request.uri | missing calls
    add_uri_param del_uri_param uri_param uri_param_rm uri_param_add ruri_has_param
    ruri_add_param ruri_del_param rewriteuserpass
copy the patterns from the file into the policy | missing safety
    allow_uri pcre_match_group allow_routing allow_register allow_refer_to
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
sipherd does not enforce session timers; create_dialog("Pp") pings both parties | missing comfort
    sstCheckMin sst_check_min
sipherd nodes replicate by [cluster], not by SIP or script messages | remark calls
    cluster_broadcast_req dmq_handle_message sip_replicate t_replicate dmq_process_message
put these addresses into a group of the table address | missing safety
    cluster_check_addr
configure [push]: relay() then sends push notifications and waits for the phones | missing calls
    ts_store ts_append ts_append_to t_suspend t_continue t_wait_for_new_branches
    t_inject_branches wait_for_event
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
request.hide_topology() | hide_topology
    topology_hiding ([UCD]+)
request.b2bua() | b2bua
    b2b_init_request (*)
request.add_path() | add_path
    add_path add_path_received (*)
    mid_registrar_save (*)
this mid-registrar feature is not supported | missing calls
    mid_registrar_lookup contact_param_encode contact_param_decode contact_param_decode_ruri
    contact_param_rm pcscf_save
request.translate(number, plan=1) | dialplan
    dp_translate dp_match dp_replace (\d+|\$.*, *, *, \$.*)
edit the message in Python: request.headers, request.sdp.text | missing calls
    subst subst_body subst_hf replace_body replace_body_all add_body
    codec_delete_except_re sdp_remove_codecs_by_id sdp_keep_codecs_by_id sdp_remove_media
    sdp_remove_line_by_prefix stream_delete remove_body_part replace replace_all sdp_transport
    codec_move_up codec_move_down append_hf_value insert_hf_value
request.send_request("NOTIFY", uri) | send_request
    uac_req_send
a policy cannot send in-dialog requests of its own | missing calls
    t_uac_send dlg_bye dlg_terminate dlg_end_dlg dlg_req_within dlg_send_sequential
    t_cancel_branches
relay to the gateway with this registration: see docs/gateways.md | missing calls
    uac_reg_request_to
request.count("name") | count comfort
    update_stat ([A-Za-z][\w.-]*, \+?\d+)
use the command ul_rm | missing calls
    unregister ul_rm reg_send_reply_contacts
use del request.headers[name] for each name | missing safety
    remove_hf_re_pv remove_hf_exp remove_hf_match remove_hf_exp_pv keep_hf keep_hf_re
ENUM and DNS queries are not supported | missing calls
    enum_query enum_pv_query isn_query dns_query
use [gateways] with dr_rules | missing calls
    lcr_load load_contacts cr_route cr_next_domain carrier prefix2domain trie_match pdt mt_match
    from_gw from_any_gw inactivate_gw
"""


def _parse_table(table: str) -> dict[str, NameMapping]:
    found = {}
    equivalent = mode = severity = ""
    for line in table.strip().splitlines():
        if not line.startswith(" "):
            equivalent, mode = line.rsplit(" | ", 1)
            mode, _, severity = mode.partition(" ")
            continue
        names, _, signature = line.removesuffix(" $rc").partition(" (")
        details = tuple(signature[:-1].split(", ")) if signature else (), line.endswith(" $rc")
        for name in names.split():
            found[name] = NameMapping(
                name, equivalent, mode, severity or SEVERITY_ROUTING, *details
            )
    return found


FUNCTION_MAP: Final = _parse_table(FUNCTION_TABLE_TEXT)
