"""The converter's table of OpenSIPS and Kamailio script functions for headers, bodies, NAT, media,
dialogs and accounting, with their equivalents in sipherd.

functions.py describes the format.
"""

from typing import Final

FUNCTION_CONVERSION_TABLE: Final = r"""
request.method == "INVITE" | is_method
    is_method (*)
request.in_dialog | has_totag
    has_totag
request.came_by_our_route, request.has_route | loose_route
    loose_route $rc
    loose_route_mode (0|1) $rc
request.came_by_our_route | hiding_match
    topology_hiding_match
request.from_caller | is_direction
    is_direction (upstream|downstream)
the number of Via headers | is_first_hop
    is_first_hop
request.record_route() | record_route
    record_route (;.*)
    record_route_preset record_route_advertised_address (...)
[listen] udp = ["10.0.0.1:5060=192.0.2.1:5060"] | advertised_address
    set_advertised_address set_advertised_port (*)
request.headers.append("X-Name", value) | add_header
    append_hf insert_hf (*, *)
del request.headers["X-Name"] | remove_header
    remove_hf (*, r|g)
    remove_hf_re remove_hf_glob (*)
request.headers.add("Diversion", uri) | add_diversion
    add_diversion (*, *)
request.body, request.sdp | has_body
    has_body has_body_part (*)
    sdp_content
request.received.body | read_sdp
    sdp_with_media sdp_with_transport sdp_with_transport_like (*)
    sdp_with_codecs_by_name (*) $rc
    sdp_get (\$avp\(.*) $rc
    sdp_get_line_startswith (\$avp\(.*, *) $rc
request.sdp | sdp
    is_audio_on_hold $rc
    sdp_remove_codecs_by_name sdp_keep_codecs_by_name codec_delete (*)
request.replace_body(body, content_type) | set_body
    set_body (*, *)
    remove_body strip_body
request.headers, request.replace_body() | substitute
    subst subst_body (*)
    subst_hf (*, *, [fla])
    replace replace_all replace_body replace_body_all (*, *)
request.dialog.set_variable(name, value) | route_parameter
    add_rr_param check_route_param (*)
request.force_rport() | force_rport
    force_rport
sipherd sends from the port that its Via names | done
    add_local_rport
sipherd remembers the source address of a party behind NAT, and sends requests there | done
    fix_nated_register
sipherd remembers the source address of a party behind NAT, and sends requests there | fix_contact
    fix_contact fix_nated_contact add_contact_alias set_contact_alias add_rcv_param (0|1)
[nat] ping sends keepalives only to registered contacts behind NAT | remark comfort
    nat_keepalive
a test of Via, Contact and SDP | nat_test
    nat_uac_test client_nat_test (*)
request.sdp.text | fix_nated_sdp
    fix_nated_sdp ((0x)?0*(2|8|10|a)|(rewrite-(media|origin)-ip,? ?)+, *)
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
sipherd has its own checks for malformed messages | done
    sanity_check sipmsg_validate (...)
a Python variable | flag
    setflag resetflag isflagset setbflag resetbflag isbflagset setsflag issflagset resetsflag (*)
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
request.fix_route() | fix_route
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
set [trace] hep, which traces all calls or those of chosen users | remark records
    sip_trace trace sip_trace_mode hlog sip_capture report_capture
sipherd does not enforce session timers; create_dialog("Pp") pings both parties | missing comfort
    sstCheckMin sst_check_min
request.hide_topology() | hide_topology
    topology_hiding ([UCD]+)
request.add_path() | add_path
    add_path add_path_received (*)
    mid_registrar_save (*, (), (), *)
this mid-registrar feature is not supported | missing calls
    contact_param_encode contact_param_decode contact_param_decode_ruri
    contact_param_rm pcscf_save
edit the message in Python: request.headers, request.sdp.text | missing calls
    add_body search_append search_append_body
    codec_delete_except_re sdp_remove_codecs_by_id sdp_keep_codecs_by_id sdp_remove_media
    sdp_remove_line_by_prefix stream_delete remove_body_part sdp_transport
    codec_move_up codec_move_down append_hf_value insert_hf_value
a policy cannot send in-dialog requests of its own | missing calls
    t_uac_send dlg_bye dlg_terminate dlg_end_dlg dlg_req_within dlg_send_sequential
    t_cancel_branches
use del request.headers[name] for each name | missing safety
    remove_hf_re_pv remove_hf_exp remove_hf_match remove_hf_exp_pv keep_hf keep_hf_re
"""
