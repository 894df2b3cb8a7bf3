"""The fields of a CDR. docgen writes the table in docs/billing.md from them."""

from typing import Any, NotRequired, TypedDict


class CallDetailRecord(TypedDict):
    """One line of the CDR file, as `format_cdr` writes it."""

    did: str
    """The dialog ID, which is unique for each call."""
    node: int
    """The ID of the call's cluster node."""
    call_id: str
    """The Call-ID."""
    caller_tag: str
    """The From tag."""
    callee_tag: str
    """The To tag."""
    caller: str
    """The From URI."""
    callee: str
    """The To URI."""
    billed_to: str
    """[The payer](#who-is-billed): `user@domain` or an IP address."""
    account: str
    """The user that `authorize()` authenticated, as `user@domain`, even if the caller ID is withheld."""
    forwarded_by: str
    """The last user who [forwarded](subscriber-features.md#call-forwarding) the call, or who transferred it."""
    transferred_by: str
    """For a call that the server placed in a [transfer](transfers.md): the transferor, or the
    name of [the command](transfers.md#transfer-by-command). It is `recall` for the recall after
    a failed transfer, and `on_hang_up` for the call after [an
    announcement](transfers.md#announcements)."""
    joined: str
    """After a transfer, the `did` of the call that this one was bridged with."""
    source: str
    """The address from which the INVITE came."""
    destination: str
    """The address to which the INVITE was sent, or from which the answer came."""
    start: float
    """When the INVITE arrived, as a Unix time in seconds."""
    answer: float | None
    """When the call was answered; null if it was not."""
    end: float
    """When the call ended."""
    setup_time: float
    """Seconds from `start` to `answer`, or to `end` if the call was not answered."""
    duration: float
    """Seconds from `answer` to `end`, [whatever happened to the clock](#clock-steps); 0 if the
    call was not answered."""
    code: int
    """200 if the call was answered, else the status code of the failure response that the caller got."""
    reason: str
    """[Why the call ended](dialogs.md#how-calls-end), such as `Downstream BYE`."""
    hung_up: str
    """The party that ended or rejected the call: `caller`, `callee` or `proxy`."""
    refused_by: str
    """[The source of the rejection](#rejection-sources); empty if the call was answered."""
    phrase: str
    """The reason phrase of the rejection; empty if the call was answered."""
    gateways: str
    """The names of the gateways that were tried, separated by spaces. The last one accepted or rejected the call,
    unless a phone answered it."""
    number: str
    """The called number as it was sent on; empty if the callee is a registered phone."""
    profiles: list[Any]
    """A `[name, value]` pair for each of the call's [dialog
    profiles](dialogs.md#dialog-profiles-and-concurrent-call-limits)."""
    variables: dict[str, Any]
    """The dialog variables that `[dialog] cdr_variables` names."""
    dialled: NotRequired[str]
    """The number as the policy routed it, before a gateway's `strip`, `prefix` or `user`; after a forward, its target.
    Like `caller_id`, it is present if the call was sent to a phone or a gateway, and [if it is
    known](#numbers-for-an-invoice)."""
    caller_id: NotRequired[str]
    """The caller's number as it was sent on: that in P-Asserted-Identity, else that in From."""
    withheld: NotRequired[bool]
    """True if the caller withheld its number. Show `caller` and `caller_id` only to the caller's own account."""
    called_user: NotRequired[str]
    """The user whose phone or PBX answered, as `user@domain`."""
    addressed_users: NotRequired[list[Any]]
    """The users to whom the call was addressed, in order, unless that is only `called_user`."""
    transferor: NotRequired[str]
    """The user who transferred the call, if another user then forwarded it."""
    cost: NotRequired[str]
    """[What the carrier that answered charges](#the-cost-of-a-call), as an exact decimal such as `0.0125`."""
    price_per_minute: NotRequired[str]
    """That carrier's price, in the same form."""
    billed_seconds: NotRequired[int]
    """`duration`, rounded up to that carrier's increments."""
    cost_estimated: NotRequired[bool]
    """True if the carrier has no rate deck, so the price is that of the number's class."""
    cause: NotRequired[str]
    """[Why the call failed](trouble.md#causes). An answered call has one only after a fault, such as `no_ack`."""
    hangup_reason: NotRequired[str]
    """The Reason header of the BYE or CANCEL that ended the call."""
    details: NotRequired[str]
    """The Reason and Warning headers of the failure response that ended the call."""
    q850_cause: NotRequired[int]
    """The Q.850 cause in `hangup_reason` or `details`."""
    failed_attempts: NotRequired[list[Any]]
    """The branches that failed, in the order of sending: `gateway`, `destination` and `cause`, and after a response
    its `code`, `phrase` and `details`. It may be absent if the caller got the status of the only branch. Beyond
    1,200 bytes, it loses details, phrases and then its last entries."""
    forwards: NotRequired[list[Any]]
    """Each [forward](subscriber-features.md#the-cdr), in order: `user`, `target` and `reason`, and `code` if it
    failed or was refused."""
    media: NotRequired[dict[str, Any]]
    """[Call quality](media.md#call-quality) for each party: packets, loss, jitter and MOS; also relay changes."""
    siprec: NotRequired[dict[str, Any]]
    """For a [recorded call](recording.md#gaps): `session_id`, `recorders`, `pauses`, `seconds_paused` and
    `seconds_unrecorded`. It also has `ended_call` if the server ended the call for lack of a recording."""
    forks: NotRequired[list[Any]]
    """If several branches of a forked call answered: `callee_tag`, `destination`, `answer` and
    `end` of each callee after the first."""
    attest: NotRequired[str]
    """The attestation level of a call that was [signed or
    verified](stir-shaken.md#cdr-fields-and-statistics) with STIR/SHAKEN."""
    origid: NotRequired[str]
    """Its origination identifier."""
    verstat: NotRequired[str]
    """The result of its verification."""
    unconfirmed: NotRequired[bool]
    """True if a gateway [confirmed none of the server's BYEs](#agreement-with-the-carrier), so it may bill longer."""

    inferred: NotRequired[list[Any]]
    """`answer`, `end` or both, if no message proves them: [the gateway lost the call](#agreement-with-the-carrier),
    a party stopped responding, the server [missed the call's end](#calls-that-end-during-an-outage), or
    [a cluster node concluded them](#cdrs-in-a-cluster)."""

    answer_margin: NotRequired[float]
    """With an inferred `answer` just after a failover: the seconds by which the callee may have answered earlier,
    because the new node may have seen only a retransmission of its 2xx."""

    end_basis: NotRequired[str]
    """With an inferred `end`: `last_seen` if that is the call's last recorded activity, or `isolated` if the node was
    cut off from the network when it gave the call up. Otherwise it is absent."""
