"""Table of OpenSIPS and Kamailio functions, variables and settings and their equivalents.

docs/migrate.md shows the common ones. Each entry gives sipherd's equivalent and a conversion mode,
followed by the original names. The modes are:

`done`: no code is needed, and the call is true in a condition.

`never`: no code is needed, and the call is false in a condition.

A value type such as `bool`: the entry is the code, with {0} and {1} for the arguments, and yields
that type.

`act`: the entry is the code, emitted as a statement.

`own`: a handler in calls.py generates the code.

`missing SEVERITY`: there is no equivalent, so the policy rejects the request. SEVERITY says what
overlooking this would affect.
"""

from __future__ import annotations

from typing import Final, NamedTuple

SAFETY, CALLS, RECORDS, COMFORT = "safety", "calls", "records", "comfort"
SEVERITIES: Final = (SAFETY, CALLS, RECORDS, COMFORT)  # most severe first


def split_words(text: str) -> tuple[str, ...]:
    """Split a whitespace-separated string into a tuple of words."""
    return tuple(text.split())


class NameMapping(NamedTuple):
    """Table entry that maps an OpenSIPS or Kamailio name to its sipherd equivalent."""

    name: str
    sipherd_equivalent: str
    conversion_mode: str
    severity: str = CALLS


# Planned `Request` methods; until they exist, calls that map to them are unsupported.
PLANNED_METHODS: Final[frozenset[str]] = frozenset()

FUNCTIONS: Final = """
request.method == "INVITE" | own
    is_method
request.in_dialog | own
    has_totag
request.came_by_our_route; request.has_route of a new request | own
    loose_route
request.came_by_our_route | own
    loose_route_mode topology_hiding_match
request.relay(targets) | own
    t_relay t_relay_to t_relay_to_udp t_relay_to_tcp t_relay_to_tls forward send send_tcp
relay() tries the contacts in their order | own
    t_next_contacts next_branches
relay() tries the contacts in their order | done
    serialize_branches t_load_contacts
request.relay([first, second]) | own
    append_branch
the code after `outcome = await request.relay()` | own
    t_on_failure t_on_branch_failure
def on_reply(request, reply) | own
    t_on_reply
what precedes request.relay() | own
    t_on_branch
what has been armed before | own
    t_is_set
on_request and on_reply are two functions | own
    is_request is_reply t_is_branch_route t_is_failure_route t_is_request_route t_is_reply_route
len(request.message.headers(VIA)) == 1 | bool
    is_first_hop
outcome.status, outcome.response | own
    t_check_status t_any_replied t_branch_timeout t_any_timeout t_branch_replied t_local_replied
request.cancelled | bool
    t_is_canceled t_was_cancelled t_is_cancelled
request.relay(timeout=) | own
    t_set_fr t_reset_fr
request.reply(404, "Not here") | own
    sl_send_reply send_reply t_reply sl_reply t_send_reply send_reply_with_body
    t_reply_with_body options_reply
relay() and save() answer by themselves | own
    sl_reply_error t_reply_error send_reply_error
request.reply(headers=) | own
    append_to_reply
request.save() | own
    save
request.lookup() | own
    lookup
request.lookup(uri) | own
    registered is_registered reg_fetch_contacts
request.record_route() | own
    record_route record_route_preset record_route_advertised_address
request.add_header("X-Name", value) | own
    append_hf insert_hf append_hf_value insert_hf_value
request.remove_header("X-Name") | own
    remove_hf
change_from() and change_to() change what is sent | own
    msg_apply_changes
request.add_header("Diversion", uri) | own
    add_diversion
request.message.named("X-Name") | own
    is_present_hf search_hf hf_value_exists
request.message.body | own
    has_body has_body_part sdp_content
request.description.is_hold | bool
    is_audio_on_hold
request.description.has_video, .streams | own
    sdp_with_media
request.dialog.set_variable(name, value) | own
    add_rr_param
request.dialog.variable(name) | own
    check_route_param
request.dialog.variable(name) | own
    is_direction
the core sends responses and requests to the source address (NAT traversal) | done
    force_rport add_rcv_param fix_nated_contact fix_nated_register fix_contact set_contact_alias
    add_contact_alias handle_ruri_alias nat_keepalive keepalive set_alias_to_pv
request.behind_nat | bool
    nat_uac_test client_nat_test
the core follows the Route | never
    isdsturiset isbflagset_dsturi ds_is_dst_set
request.anchor_media(), once | own
    rtpengine_manage rtpengine_offer rtpproxy_offer rtpproxy_manage engage_rtp_proxy
    rtp_relay_engage rtpproxy_engage
request.anchor_media(record=True) | own
    start_recording rtpproxy_start_recording rtpengine_start_recording
handled by the core once media is anchored | done
    rtpengine_answer rtpproxy_answer rtpengine_delete rtpproxy_unforce rtpproxy_destroy
    unforce_rtp_proxy rtpproxy_unforce_all rtpengine_delete_all fix_nated_sdp
    stop_recording rtpproxy_stop_recording
request.anchor_media(engines=1) | own
    set_rtpengine_set rtpengine_use_set set_rtp_proxy_set
request.last_hop | own
    mf_process_maxfwd_header is_maxfwd_lt
handled by the core, or not needed | done
    sanity_check sipmsg_validate t_newtran t_release set_reply_close set_reply_no_connect
    set_forward_no_connect set_forward_close force_tcp_alias
    consume_credentials ws_handle_handshake script_trace setdebug resetdebug remove_record_route
    t_set_auto_inv_100 t_set_disable_failover t_drop_replies
    tcp_keepalive_enable tcp_keepalive_disable
    tcp_set_connection_lifetime tcp_set_otcpid_flag set_via_handling add_local_rport
    sl_forward_reply ds_reload via_add_xavp_params t_set_max_lifetime t_set_retr
    udp_mtu_try_proto tcp_conid_alive
request.relay(ring_on=True) | remark calls
    t_set_disable_6xx
retransmissions, CANCEL and ACK never reach the policy | own
    t_check_trans t_precheck_trans t_is_retr_async_reply t_lookup_request t_lookup_cancel
request.log("phrase", number=...) | own
    xlog xdbg xinfo xnotice xwarn xerr xcrit xalert xbug log xlogl xlogm xlogml
Python variables; flags for records and pings are settings | own
    setflag resetflag isflagset setbflag resetbflag isbflagset setsflag issflagset resetsflag
    set_accflag
await request.authorize() | own
    auth_check www_authorize proxy_authorize www_authenticate
    proxy_authenticate auth_authenticate
authorize() has asked already | own
    www_challenge proxy_challenge auth_challenge
use request.challenge(), which builds the header | missing calls
    auth_get_www_authenticate
authorize() looks for them | own
    has_credentials
authorize() checks who it is | own
    db_check_to db_check_from check_to check_from db_is_to_authorized db_is_from_authorized
request.create_dialog("B") | own
    create_dialog dlg_manage
request.create_dialog(flags, tag=) | done
    set_dlg_flag reset_dlg_flag dlg_setflag dlg_resetflag dlg_set_ruri dlg_reset_property
use request.create_dialog("Pp") to ping both sides | remark comfort
    dlg_set_property
request.create_dialog(tag=) | remark calls
    set_dlg_sharing_tag
request.create_dialog(timeout=) | own
    dlg_set_timeout dlg_set_timeout_by_profile
request.dialog is not None | bool
    match_dialog is_known_dlg dlg_get
request.validate_dialog() == Validity.VALID | bool
    validate_dialog
request.fix_route() | act
    fix_route_dialog
request.join_profile(name, value) | own
    set_dlg_profile
request.leave_profile(name, value) | own
    unset_dlg_profile
request.profile_size(name, value) | own
    get_profile_size
request.dialog.profiles() | own
    is_in_profile
request.dialog.set_variable(name, value) | own
    store_dlg_value
request.dialog.variable(name) | own
    fetch_dlg_value
[dialog] cdr_file, cdr_tables, cdr_variables | done
    do_accounting acc_db_request acc_log_request acc_new_leg acc_evi_request acc_request cdr
sipherd writes a CDR for every tracked call, to files and SQL tables | remark records
    acc_rad_request acc_diam_request drop_accounting
request.change_from(display=, uri=) | own
    uac_replace_from
request.change_to(display=, uri=) | own
    uac_replace_to
handled by the core | done
    uac_restore_from uac_restore_to
username, password of a gateway | own
    uac_auth uac_auth_mode
request.change_uri(user=) | own
    strip strip_tail prefix
request.change_uri(user=, host=, port=) | own
    rewriteuser rewritehost rewritehostport rewriteport rewriteuri setuser sethost sethostport
    setport seturi sethostportuser rewriteuserpass
request.uri is what came in | own
    revert_uri
target_for(uri, next_hop=b"sip:...") | own
    setdsturi set_dsturi resetdsturi
[listen] udp = ["a=b"], our_name of a gateway | remark comfort
    set_advertised_address set_advertised_port
target_for(uri, socket=b"192.0.2.1:5060") | own
    force_send_socket set_send_socket
request.is_for_us, request.is_from_us | own
    is_myself is_uri_host_local is_domain_local lookup_domain is_from_local is_uri_host_myself
request.check_source_address(group), request.source_group | own
    check_source_address allow_source_address check_address allow_address
    allow_source_address_group allow_trusted get_source_group
await request.alias_lookup() | own
    alias_db_lookup
use await request.alias_lookup(), which rewrites the Request-URI | missing calls
    alias_db_find
[flood] enabled = true | done
    pike_check_req
request.pipe(name, limit) | own
    rl_check rl_check_pipe
await request.relay_to("dispatcher:1") | own
    ds_select_dst ds_select_domain ds_select load_balance lb_start
call await request.relay_to() for each set in turn | missing calls
    ds_select_routes
relay_to(try_next=) | own
    ds_next_dst ds_next_domain lb_next use_next_gw next_gw next_routing
gateways are up or down by what they answer | done
    ds_mark_dst lb_disable_dst dr_disable inactivate_gw lb_reset lb_disable
request.gateway | own
    ds_is_from_list ds_is_in_list is_from_gw from_any_gw lb_is_destination from_gw
    ds_is_from_lists is_from_gateway
request.gateway | own
    goes_to_gw dr_is_gw
await request.relay_to(request.routes()) | own
    do_routing route_to_carrier route_to_gw load_gws
[trace] hep | done
    sip_trace trace sip_trace_mode hlog
[control] http | done
    xhttp_reply jsonrpc_dispatch dispatch_rpc xmlrpc_reply jsonrpc_exec
[webhook] url | missing records
    raise_event subscribe_event mq_add
await request.sql_query("SELECT ... :name", name=value) | own
    avp_db_query sql_query sql_xquery sql_pvquery sql_query_one sql_select
json.loads(text) | own
    jansson_get jansson_get_field json_get_field json_get_string
Python forgets by itself | done
    sql_result_free
a variable without a value | own
    avp_delete pv_unset
set each of its variables to None | missing calls
    pv_xavp_rm xavp_rm xavu_rm
await request.sql_query("SELECT ...") | own
    db_does_uri_exist does_uri_exist is_subscriber
await request.sql_query("SELECT ... FROM grp ...") | own
    db_is_user_in is_user_in
await request.sql_query("SELECT grp ...") | missing calls
    db_get_user_group
json.dumps(value) | missing calls
    jansson_set jansson_append
use await request.http_get(url) with the full URL | missing calls
    http_connect http_client_request
set Request-URI parameters with target_for(uri) | missing calls
    add_uri_param del_uri_param uri_param uri_param_rm uri_param_add ruri_has_param
    ruri_add_param ruri_del_param
await request.http_get(url) | own
    rest_get http_client_query http_query http_client_get http_async_query
await request.http_post(url, body) | own
    rest_post http_client_post http_post
a variable that is not empty | own
    is_avp_set pv_isset is_present_avp
Python variables, `re` | own
    avp_printf pv_printf avp_copy avp_subst avp_check
Python | own
    strempty strcmp starts_with str_equal
re.search(pattern, text) | own
    pcre_match regex_match search search_body
copy the patterns from the file into the policy | missing safety
    allow_uri pcre_match_group
ipaddress.ip_address(text) | own
    is_ip is_ipv4 is_ipv6 is_ip_rfc1918 is_rfc1918 is_in_subnet is_pure_ip is_ip_type
text.isdigit() | own
    is_numeric is_tel_number is_e164 is_ruri_user_e164 uri_is_user_e164 is_uri_user_e164
a function that is there | own
    route_exists check_route_exists route_if_exists
await request.sleep(seconds) | own
    usleep sleep async_sleep ratelimit_sleep
await request.watch() for BLF | own
    handle_publish handle_subscribe pres_refresh_watchers pres_update_watchers
    rls_handle_subscribe rls_handle_notify pua_update_contact
create_dialog("Pp") asks both sides | never
    sstCheckMin sst_check_min
[cluster] | done
    cluster_broadcast_req dmq_handle_message sip_replicate t_replicate
    dmq_process_message
list the cluster's nodes in a group of the table `address` | missing safety
    cluster_check_addr
configure [push]: relay() then sends push notifications and waits for the phones | missing calls
    ts_store ts_append ts_append_to t_suspend t_continue t_wait_for_new_branches
    t_inject_branches wait_for_event
request.check_source_address(group) | missing safety
    allow_routing allow_register allow_refer_to
async def find_password(server, name, realm) | own
    pv_auth_check pv_www_authorize pv_proxy_authorize pv_www_authenticate pv_proxy_authenticate
external authentication is not converted: write find_password() | missing safety
    ldap_search ldap_result radius_send_auth
    aka_www_authorize radius_www_authorize radius_proxy_authorize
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
request.table("name").remove(key) | own
    sht_rm
request.table("name").get(key), set, increment, remove | own
    cache_store cache_fetch cache_remove cache_add cache_sub cache_counter_fetch
increment() and setdefault() are one step for all workers | done
    sht_lock sht_unlock lock unlock
request.table("name") only supports access by key | missing calls
    cache_raw_query redis_cmd redis_free sht_rm_name_re sht_rm_name sht_rm_value_re
    sht_iterator_next sht_iterator_start sht_iterator_end sht_match_name sht_has_name
    sht_match_str_value
await request.sql_execute("INSERT ...", name=value) | missing records
    avp_db_store avp_db_delete avp_db_load
a policy cannot run programs: call an HTTP service instead | missing calls
    exec exec_avp exec_msg exec_dset exec_cmd
port the embedded script to the policy | missing calls
    lua_run lua_exec lua_runstring perl_exec perl_exec_simple python_exec app_python3_exec
    jsdt_exec
request.hide() | own
    topology_hiding
request.stand_between() | own
    b2b_init_request
request.add_path() | own
    add_path add_path_received mid_registrar_save
this mid-registrar feature is not supported | missing calls
    mid_registrar_lookup contact_param_encode
    contact_param_decode contact_param_decode_ruri contact_param_rm pcscf_save
request.translate(number, plan=1) | own
    dp_translate dp_match dp_replace dp_apply_policy
await request.sql_query() and request.change_uri(user=) for short numbers | missing calls
    sd_lookup speed_dial_lookup
edit the message in Python: replace_header(), replace_body() | missing calls
    subst subst_body subst_hf subst_uri subst_user replace_body
    replace_body_all add_body codec_delete codec_delete_except_re
    sdp_remove_codecs_by_name sdp_remove_codecs_by_id sdp_keep_codecs_by_name
    sdp_keep_codecs_by_id sdp_remove_media sdp_remove_line_by_prefix stream_delete
    remove_body_part replace replace_all sdp_transport remove_body_part_r remove_ip_port
    codec_move_up codec_move_down
request.send_request("NOTIFY", uri, headers=, body=) | own
    uac_req_send
request.replace_body(body, content_type) | own
    set_body remove_body strip_body
a policy cannot send in-dialog requests of its own | missing calls
    t_uac_send dlg_bye dlg_terminate dlg_end_dlg dlg_req_within dlg_send_sequential
    t_cancel_branches uac_reg_request_to
request.count("name") | own comfort
    update_stat reset_stat
use reply.change_status() of `import sipherd` | missing comfort
    change_reply_status set_reason t_set_reason
use the command ul_rm | missing calls
    unregister ul_rm reg_free_contacts reg_send_reply_contacts
request.remove_header(name) for each name | missing safety
    remove_hf_re remove_hf_re_pv remove_hf_glob remove_hf_exp remove_hf_match remove_hf_exp_pv
    keep_hf keep_hf_re
ENUM and DNS queries are not supported | missing calls
    enum_query enum_pv_query isn_query dns_query
HTTP requests cannot carry custom headers | missing calls
    rest_append_hf http_append_hf
use [gateways] with dr_rules | missing calls
    lcr_load load_contacts cr_route cr_next_domain carrier prefix2domain trie_match pdt pl_check
    mt_match
"""

VARIABLES: Final = """
request.uri.raw | bytes
    ru ruri
request.uri.user | bytes
    rU
request.uri.host | bytes
    rd
(request.uri.port or 5060) | int
    rp
request.message.request_uri | bytes
    ou
parse_uri(request.message.request_uri).user | bytes
    oU
parse_uri(request.message.request_uri).host | bytes
    od
(request.uri.transport or b"udp").decode() | text
    rP
request.source.host | bytes
    si
request.source.port | int
    sp
b"sip:" + request.source.hostport | bytes
    su
b"sip:%b;transport=%b" % (request.source.hostport, request.transport.encode()) | bytes
    sut
request.transport | text
    proto pr
request.method | text
    rm
request.message.call_id | bytes
    ci
request.message.cseq | int
    cs
request.message.body | bytes
    rb
request.message.data | bytes
    mb
header(request, "User-Agent") | bytes
    ua
header(request, "Contact") | bytes
    ct
header(request, "Content-Type") | bytes
    cT
address_in(header(request, "P-Asserted-Identity")) | bytes
    ai
address_in(header(request, "P-Preferred-Identity")) | bytes
    pu
address_in(header(request, "Remote-Party-ID")) | bytes
    re
address_in(header(request, "Diversion")) | bytes
    di
request.message.from_addr.uri | bytes
    fu from.uri
parse_uri(request.message.from_uri).user | bytes
    fU
parse_uri(request.message.from_uri).host | bytes
    fd
request.message.from_addr.display | bytes
    fn
request.message.from_tag | bytes
    ft
request.message.to_addr.uri | bytes
    tu to.uri
parse_uri(request.message.to_uri).user | bytes
    tU
parse_uri(request.message.to_uri).host | bytes
    td
request.message.to_addr.display | bytes
    tn
request.message.to_tag | bytes
    tt
len(request.message.data) | int
    msg:len ml
int(time.time()) | int
    Ts
time.strftime(format) | int
    time
outcome.status | int
    rs T_reply_code
(outcome.response.reason if outcome.response else b"") | bytes
    rr T_reply_reason
request.table("name").get(key) | own
    sht shtinc shv
the order of the targets | -
    T_branch_idx T_branch
"""

# Module parameters, as MODULE.NAME, and core settings. `mode` names the converter in settings.py,
# or is "nothing" if no setting is needed, or "missing SEVERITY" if there is no equivalent.
SETTINGS: Final = """
[listen] udp, tcp, tls, ws, wss | listener
    listen socket
[node] domains | domain
    alias
[listen] udp | port
    port
[workers] udp | workers
    children udp_workers workers
[listen] udp = ["a=b"] | advertised
    advertised_address advertised_port
[resolver] | nothing
    dns
[storage] urls | database
    *.db_url *.sqlcon db_default_url usrloc.cachedb_url
[storage] mode | storage_mode
    usrloc.db_mode usrloc.working_mode_preset
[storage] interval_seconds | seconds
    usrloc.timer_interval
[storage] use_domain | truth
    usrloc.use_domain
[registrar] match_call_id | match_call_id
    usrloc.matching_mode
[registrar] max_expires | seconds
    registrar.max_expires
[registrar] min_expires | seconds
    registrar.min_expires
[registrar] default_expires | seconds
    registrar.default_expires
[registrar] max_contacts | contacts
    registrar.max_contacts
[registrar] retry_after | seconds
    registrar.retry_after
[auth] calculate_ha1 | truth
    auth_db.calculate_ha1
[auth] use_domain | truth
    auth_db.use_domain
[auth] nonce_lifetime | seconds
    auth.nonce_expire
[routing] answer_seconds | answer_seconds
    tm.fr_inv_timeout tm.fr_inv_timer
[resolver] failover_seconds | failover_seconds
    tm.fr_timeout tm.fr_timer
[dialog] default_timeout | seconds
    dialog.default_timeout
[dialog] db_mode | dialog_mode
    dialog.db_mode
[dialog] hash_size | seconds
    dialog.hash_size
[dialog] profiles | profiles
    dialog.profiles_with_value
[dialog] profiles_no_value | profiles
    dialog.profiles_no_value
[dialog] options_ping_interval | seconds
    dialog.options_ping_interval dialog.ka_interval
[dialog] reinvite_ping_interval | seconds
    dialog.reinvite_ping_interval
[dialog] db_update_period | seconds
    dialog.db_update_period
[nat] ping | seconds
    nathelper.natping_interval nat_traversal.keepalive_interval
[media] rtpengine | engines
    rtpengine.rtpengine_sock
[media] rtpengine | rtpproxy
    rtpproxy.rtpproxy_sock rtpproxy.default_set
[gateways.NAME.members] | gateway_list
    dispatcher.list_file
[gateways.dispatcher] probe | probe
    dispatcher.ds_ping_interval
[gateways.load_balancer] probe | probe
    load_balancer.probing_interval
[gateways.dr_gateways] probe | probe
    drouting.probing_interval
[flood] sampling_time_unit | flood
    pike.sampling_time_unit
[flood] reqs_density_per_unit | flood
    pike.reqs_density_per_unit
[flood] remove_latency | flood
    pike.remove_latency
[dialog] cdr_tables, cdr_file | records
    acc.db_flag acc.cdr_flag acc.log_flag acc.cdrs_table acc.cdr_enable acc.cdr_log_enable
[dialog] cdr_variables | record_fields
    acc.db_extra acc.log_extra acc.cdr_extra acc.extra_fields acc.leg_fields
[trace] hep | tracing
    siptrace.duplicate_uri proto_hep.hep_id
[tls] certificate | certificate
    tls.certificate tls_mgm.certificate tls_certificate
[tls] key | certificate
    tls.private_key tls_mgm.private_key tls_private_key
[tls] | tls_file
    tls.config
[tables.NAME] | tables
    htable.htable
set username and password on the gateway | missing calls
    uac_auth.credential uac.credential
[gateways.registrant] table | registrant
    uac_registrant.db_url
set register_seconds and aor on the gateway | missing calls
    uac.reg_db_url
the table dispatcher | table_name
    dispatcher.table_name
the table load_balancer | table_name
    load_balancer.db_table
the table dr_rules | table_name
    drouting.drr_table
the table dr_gateways | table_name
    drouting.drd_table
the table address | table_name
    permissions.address_table
the table registrant | table_name
    uac_registrant.table_name
the table domain | table_name
    domain.domain_table
the table dialplan | table_name
    dialplan.table_name
request.peer_names, with [tls] client_ca | missing safety
    tls.require_certificate tls_mgm.require_cert tls_require_client_certificate
    tls_require_certificate
[cluster] | missing calls
    clusterer.* dmq.*
[push] | missing calls
    registrar.pn_enable
on_request() also receives in-dialog requests | missing calls
    script_helper.sequential_route
request.create_dialog() | dialog_flag
    dialog.dlg_flag
use @every(seconds) if the route needs no SIP message | missing records
    rtimer.exec rtimer.timer
[registrar] path_mode | nothing
    registrar.received_avp registrar.path_mode registrar.use_path registrar.path_use_received
sipherd ctl, [control] | nothing
    mi_fifo.* ctl.* jsonrpcs.* mi_datagram.* mi_http.* mi_json.* httpd.* xhttp.* xmlrpc.*
request.hide() | nothing
    topology_hiding.* topoh.* topos.*
await request.watch() for BLF | nothing
    presence.* presence_xml.* xcap.* pua.* rls.*
"""


def _parse_table(table: str) -> dict[str, NameMapping]:
    found = {}
    ours = how = cost = ""
    for line in table.strip().splitlines():
        if not line.startswith(" "):
            ours, how = line.rsplit(" | ", 1)
            how, _, cost = how.partition(" ")
            continue
        for name in line.split():
            found[name] = NameMapping(name, ours, how, cost or CALLS)
    return found


def is_equivalent_planned(ours: str) -> bool:
    """Return True if an entry's sipherd equivalent is planned but not implemented yet."""
    return any(f"request.{name}(" in ours for name in PLANNED_METHODS)


FUNCTION_MAP: Final = _parse_table(FUNCTIONS)
VARIABLE_MAP: Final = _parse_table(VARIABLES)
SETTING_MAP: Final = _parse_table(SETTINGS)
