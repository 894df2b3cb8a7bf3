"""Runs a text scenario: commands, each block followed by the datagrams that the proxy sent.

    phone bob 192.0.2.2:5060
    register bob
    ----
    bob <- 200 OK | Contact: <sip:bob@192.0.2.2:5060>;expires=3600

A block has one command per line, `----`, the expected output, and an empty line. Lines starting
with # are comments. `world [key=value …]` configures a non-default proxy and must come first:

    listeners=A,B     its addresses (default 192.0.2.100:5060), each on a /24; A=C advertises C
    streams=tcp:A     its stream listeners
    policy=NAME       a policy from policies.py (default: conf/routing.py)
    names=H:A+B,…     DNS records; with dns=waits, they resolve only on the `dns` command
    capacity=N        the worker's transaction capacity
    RULE=N            a registrar rule
    dialogs=N         dialog capacity; further [dialog] settings are profiles=A,B no_value=C
                      automatic=no when_full=refuse sharing_tag=T

The other commands are:

    phone NAME ADDRESS [user=] [to=]         a phone with AoR sip:USER@example.com that sends
                                             to the listener `to`
    registered NAME ADDRESS [user= to= q=]   a phone that has already registered
    connect NAME                             close the phone's connection and open a new one
    register NAME [expires= contact= …]      takes ScriptedPhone.request's options and contact=none
    request NAME METHOD URI [key=value …]    out of dialog; headers="A: b|C: d" adds headers
    dialog NAME METHOD [key=value …]         in the phone's dialog
    invite NAME USER [key=value …]           INVITE sip:USER@example.com
    reply NAME STATUS [METHOD] [key=value …] respond to the last such request (default INVITE)
    ack NAME [tag=], bye NAME, cancel NAME   as in RFC 3261; tag= selects the 2xx
    retransmit NAME [KIND]                   retransmit the last datagram; KIND: INVITE, 486, …
    send NAME                                send the message in the following lines
    crlf NAME                                send a keepalive
    wait SECONDS                             advance the time; output lines get timestamps
    dns                                      let the resolver respond
    down ADDRESS, up ADDRESS                 make sending to the address fail, or work again
    show KIND…                               also print these headers from now on; `branch` is
                                             the proxy's Via branch, numbered by appearance;
                                             signatures are shown as #
    crash                                    replace the worker, losing all transactions
    replicate                                replicate the current dialogs to another node
    failover                                 fail over to that node, which has nothing newer
    count NAME…                              print statistics
    calls                                    print the dialogs' states, legs and end reasons
    records                                  print all dialog fields, times relative to the start
    profile NAME [VALUE]                     print the size of a profile
    sweep                                    run the timekeeper's once-per-second sweep
    remaining                                print remaining transactions, timers and transfers

{branch} expands to the proxy's latest branch, and {cookie} and {did} to the parameters of its
latest Record-Route. Write values with spaces as key="a b". Every sending command accepts
source=ADDRESS to override the source and swap="REGEX -> TEXT" to edit the datagram first.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable
from dataclasses import fields
from functools import partial
from pathlib import Path

from loadtests.phones.scripted_phone import ScriptedPhone
from proxy.constants import FIRST_STREAM_LISTENER_ID, TCP
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.decoded import DialogRecord, LegRecord, decode_dialog_record
from proxy.dialog.encoding.layout import NEXT_TIMER_CHECK_AT_S_OFFSET, STATE_OFFSET
from proxy.dialog.encoding.record import packed_early_and_active_count
from proxy.dialog.states import DialogState
from proxy.dialog.timers.removal import is_dialog_removable
from proxy.dialog.timers.sweep import DialogSweep
from proxy.dialog.tracker import DialogTracker
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.features.uac.dialog_requests import InDialogSender
from proxy.shm.flows import FlowTable, FlowTables
from proxy.shm.little_endian import get_u32
from proxy.shm.named_values import decode_pairs
from proxy.shm.shared_cluster_state import SharedClusterState
from proxy.sip.address import Address, address_with_transport
from proxy.sip.header_ids import RECORD_ROUTE, VIA
from proxy.sip.message import Message
from sipherd.testing.fake_worker import START_UNIX_TIME_MS
from sipherd.testing.tables import without_descriptor
from tests.support.calls import policies
from tests.support.calls.world import Sent, World, address
from workers.control.commands.dialog_base import mark_dialog_for_termination
from workers.settings import storage as settings

COOKIE = re.compile(rb";k=([0-9a-f]+)")
DID = re.compile(rb";did=([0-9a-f.]+)")
OUR_BRANCH = re.compile(rb"branch=(z9hG4bK[0-9a-f]{32})\b")
SIGNATURE = re.compile(rb"(;k=|;tag=)[0-9a-f]{16}\b")
LISTENERS = "192.0.2.100:5060"
OMITTED_FIELDS = {
    "key",
    "tag",
    "version",
    "dialog_id_serial_number",
    "invite_branch_hash",
    "caller",
    "callees",
    "media_relay_state",
}
# fields with name/value pairs
PAIR_LIST_FIELDS = {"topology_hiding", "bridge_state", "parking_state", "transfer_state", "session_timer_state"}
BINARY_FIELDS = (b"branches", b"response", b"solicited", b"legs", b"acks", b"cancels")
BINARY_PAIR_NAMES = {b"refer", b"source"}  # a whole message, and a sockaddr


class CollectingSweep(DialogSweep):
    """A timekeeper sweep that collects due dialogs for the worker instead of handling them."""

    def __init__(self, tracker: DialogTracker) -> None:
        super().__init__(tracker)
        self.due_keys: list[bytes] = []

    def on_ongoing_dialog_timer(self, dialog: Dialog) -> None:
        self.due_keys.append(dialog.key)

    def clean_up_ended_dialog(self, dialog: Dialog) -> None:
        store = self.dialog_tracker.store
        if is_dialog_removable(dialog, store.wall, store.rules.ended_dialog_retention_s):
            super().clean_up_ended_dialog(dialog)
        else:
            self.due_keys.append(dialog.key)


class Flow:
    """The interpreter state of one scenario."""

    def __init__(self, directory: Path) -> None:
        self._senders: list[InDialogSender] = []
        self.directory = directory
        self._world: World | None = None
        self.cluster_state: SharedClusterState | None = None
        self.phones: dict[str, ScriptedPhone] = {}
        self.listener_of: dict[str, int] = {}
        self.connections: FlowTable | None = None
        self.printed_headers: list[bytes] = []
        self.branches: dict[bytes, int] = {}
        self.text = ""
        self.placeholders = {"{branch}": "", "{cookie}": "", "{did}": ""}
        self.replicated_dialogs: list[tuple[bytes, bytes]] = []
        self.verbs: dict[str, Callable[..., list[str]]] = {
            "world": self.make_world,
            "phone": self.phone,
            "registered": self.registered,
            "connect": self.connect,
            "register": self.register,
            "request": self.request,
            "dialog": self.dialog,
            "invite": self.invite,
            "reply": self.reply,
            "ack": self.ack,
            "bye": self.bye,
            "cancel": self.cancel,
            "retransmit": self.retransmit,
            "send": self.send,
            "crlf": self.crlf,
            "wait": self.wait,
            "dns": self.dns,
            "down": self.down,
            "up": self.up,
            "show": self.show,
            "crash": self.crash,
            "replicate": self.replicate,
            "failover": self.failover,
            "count": self.count,
            "remaining": self.remaining,
            "calls": self.calls,
            "records": self.records,
            "profile": self.profile,
            "tag": self.tag,
            "sweep": self.sweep,
            "end": self.end,
        }

    @property
    def world(self) -> World:
        if self._world is None:
            self.make_world()
        assert self._world is not None
        return self._world

    def run(self, block: list[str]) -> list[str]:
        """Run a block of commands and return the output. The lines after `send` are its message."""
        printed = []
        while block:
            command, *block = block
            if command.startswith("send "):
                self.text = self.expand_placeholders("\r\n".join([*block, "", ""]))
                block = []
            printed += run_command(self.verbs, self.expand_placeholders(command))
        return printed

    def expand_placeholders(self, line: str) -> str:
        for name, value in self.placeholders.items():
            line = line.replace(name, value)
        return line

    def update_placeholders(self, message: Message) -> None:
        """Store the message's branch, cookie and dialog ID for later placeholders."""
        if message.is_request:
            self.placeholders["{branch}"] = message.branch.decode()
        cookie = COOKIE.search(message.header(RECORD_ROUTE) or b"")
        if cookie:
            self.placeholders["{cookie}"] = cookie[1].decode()
        did = DID.search(message.header(RECORD_ROUTE) or b"")
        if did:
            self.placeholders["{did}"] = did[1].decode()

    def deliver(self, phone: ScriptedPhone, data: bytes, source: str = "", swap: str = "") -> list[str]:
        if swap:
            old, _, new = swap.partition(" -> ")
            data, times = re.subn(old.encode(), new.replace("|", "\r\n").encode(), data, count=1)
            assert times == 1, swap
        at = address(source) if source else phone.at
        return self.describe(self.world.deliver(data, at, self.listener_of[phone.name]))

    def describe(self, sent: list[Sent], timed: bool = False) -> list[str]:
        lines = []
        has_several_listeners = len(self.world.listeners) > 1
        for datagram in sent:
            phone = next((p for p in self.phones.values() if p.at == datagram.to), None)
            self.update_placeholders(datagram.message)
            if phone is not None:
                phone.received.append(datagram.message)
            receiver = phone.name if phone else datagram.to.hostport.decode()
            when = f"{datagram.at - self.world.start_time:7.3f} " if timed else ""
            via_listener = ""
            if has_several_listeners:
                via_listener = f" from {self.world.listeners[datagram.listener].hostport.decode()}"
            lines.append(f"{when}{receiver} <- {self.summary(datagram)}{via_listener}")
        return lines

    def summary(self, datagram: Sent) -> str:
        """Summarise a message: its start line, per-hop details and any selected headers."""
        message = datagram.message
        if not message.is_request:
            text = f"{message.status} {message.reason.decode()} ({message.cseq_method})"
        else:
            routed = " rr" if message.has(RECORD_ROUTE) else ""
            vias = len(message.values(VIA))
            mf = message.max_forwards
            text = f"{message.method} {message.request_uri.decode()} [vias {vias}, mf {mf}{routed}]"
        for name in self.printed_headers:
            if name == b"branch":
                if message.is_request:
                    text += f" | branch #{self.branch_number(message.branch)}"
                continue
            for value in message.named(name):
                text += f" | {name.decode()}: {self.mask(value)}"
        return text

    def branch_number(self, branch: bytes) -> int:
        """Return the sequence number of one of the proxy's branches, in order of appearance."""
        return self.branches.setdefault(branch, len(self.branches) + 1)

    def mask(self, value: bytes) -> str:
        """Return a header value with the proxy's branches numbered and its signatures masked."""
        value = OUR_BRANCH.sub(lambda match: b"branch=#%d" % self.branch_number(match[1]), value)
        return SIGNATURE.sub(rb"\1#", value).decode()

    # -- setup --------------------------------------------------------------------------------

    def make_world(self, **options: str) -> list[str]:
        listeners = tuple(options.pop("listeners", LISTENERS).split(","))
        streams = tuple(options.pop("streams", "").split())
        policy_name = options.pop("policy", "")
        policy = policies.with_registrar(getattr(policies, policy_name)) if policy_name else None
        names: dict[bytes, tuple[Address, ...]] = {}
        for entry in options.pop("names", "").split(","):
            host, _, addresses = entry.partition(":")
            if host:
                names[host.encode()] = tuple(address(part) for part in addresses.split("+"))
        capacity = int(options.pop("capacity", "1000"))
        dialogs = dialog_settings(options)
        if dialogs is not None and dialogs.sharing_tag:
            self.cluster_state = without_descriptor(SharedClusterState.create(None, 1, (dialogs.sharing_tag,)))
        delays_dns = options.pop("dns", "") == "waits"
        rules = {name: int(value) for name, value in options.items()}
        self._world = World(
            self.directory,
            listeners=listeners,
            streams=streams,
            policy=policy,
            transaction_capacity=capacity,
            names=names,
            dialogs=dialogs,
            cluster=self.cluster_state,
            **rules,
        )
        self._world.is_dns_delayed = delays_dns
        return []

    def phone(self, name: str, at: str, user: str = "", to: str = "") -> list[str]:
        phone = self.phones[name] = ScriptedPhone(name, address(at), user)
        listeners = self.world.listeners
        if to:
            self.listener_of[name] = listeners.index(address(to))
        else:
            same_family = [listener.is_v6 == phone.at.is_v6 for listener in listeners]
            self.listener_of[name] = same_family.index(True)
        return []

    def registered(self, name: str, at: str, user: str = "", to: str = "", q: str = "", headers: str = "") -> list[str]:
        self.phone(name, at, user, to)
        contact = f"<{self.phones[name].contact}>" + (f";q={q}" if q else "")
        output = self.register(name, contact=contact, headers=headers)
        assert output
        assert output[0].startswith(f"{name} <- 200 "), output
        return []

    def connect(self, name: str) -> list[str]:
        phone, slot = self.phones[name], [*self.phones].index(name) + 1
        if self.connections is None:
            self.connections = without_descriptor(FlowTable.create(0, 7))
            self.connections.reset()
        if phone.at.flow:
            self.connections.mark_connection_closed(slot)
        at = address(phone.address)
        flow = self.connections.add_connection(slot, FIRST_STREAM_LISTENER_ID, TCP, False, 0, at.sockaddr)
        phone.at, self.listener_of[name] = (address_with_transport(at, TCP, flow), FIRST_STREAM_LISTENER_ID)
        self.world.worker.open_connection_tables = FlowTables([self.connections])
        return []

    def wait(self, seconds: str) -> list[str]:
        return self.describe(self.world.wait(float(seconds)), timed=True)

    def dns(self) -> list[str]:
        self.world.complete_dns_queries()
        return self.describe(self.world.collect_sent_messages())

    def down(self, at: str) -> list[str]:
        self.world.unreachable_addresses.add(address(at))
        return []

    def up(self, at: str) -> list[str]:
        self.world.unreachable_addresses.discard(address(at))
        return []

    def show(self, *names: str) -> list[str]:
        self.printed_headers = [name.encode() for name in names]
        return []

    def crash(self) -> list[str]:
        self.world.start_worker()
        return []

    def replicate(self) -> list[str]:
        self.replicated_dialogs = self.world.dialog_table.scan(0, 1000)[0]
        return []

    def failover(self) -> list[str]:
        """Fail over to another node, whose dialog table is the snapshot taken by `replicate`."""
        table = self.world.dialog_table
        for key, _ in table.scan(0, 1000)[0]:
            _, cas_token = table.read_with_cas_token(key)
            assert table.commit(key, cas_token, None, 0, 0)
        for key, payload in self.replicated_dialogs:
            units = packed_early_and_active_count(payload[STATE_OFFSET])
            assert table.commit(key, 0, payload, get_u32(payload, NEXT_TIMER_CHECK_AT_S_OFFSET), units)
        self.world.node_id += 1
        self.world.start_worker()
        return []

    def count(self, *names: str) -> list[str]:
        return [f"{name} {self.world.count(name)}" for name in names]

    def remaining(self) -> list[str]:
        servers, clients, timers = self.world.transaction_and_timer_counts()
        tracker = self.world.worker.features.get(CallTracker)
        bridged_calls = None if tracker is None else tracker.bridged_calls
        registries = (
            []
            if bridged_calls is None
            else [
                bridged_calls.transfers,
                bridged_calls.legs.exchanges,
                bridged_calls.legs.loopback.handlers_by_via_branch,
            ]
        )
        transfer_count = sum(map(len, registries))
        suffix = f", calls being moved {transfer_count}" if transfer_count else ""
        return [f"servers {servers}, clients {clients}, timers {timers}{suffix}"]

    def calls(self) -> list[str]:
        """Return one line per tracked dialog, followed by the gauges."""
        lines = []
        for key, payload in self.world.dialog_table.scan(0, 1000)[0]:
            record = decode_dialog_record(key, payload)
            line = f"{record.call_id.decode()} {DialogState(record.state).name}"
            if record.state == DialogState.DELETED:
                line += f" ({record.end_reason_text} {record.end_code})"
            for leg in record.callees:
                line += f" | {leg.tag.decode()} {DialogState(leg.state).name}"
            lines.append(line)
        early, active = self.world.dialog_table.count_early_and_active()
        return [*sorted(lines), f"early {early}, active {active}"]

    def records(self) -> list[str]:
        """Return the non-empty fields of every dialog, except random or hashed ones."""
        start_ms = START_UNIX_TIME_MS + round((self.world.start_time - 1000) * 1000)
        lines = []
        for key, payload in self.world.dialog_table.scan(0, 1000)[0]:
            record = decode_dialog_record(key, payload)
            lines.append(f"{record.call_id.decode()}: {format_fields(record, start_ms)}")
            for leg in (record.caller, *record.callees):
                lines.append(f"{record.call_id.decode()} {leg.tag.decode()}: {format_fields(leg, start_ms)}")
        return sorted(lines)

    def profile(self, name: str, value: str = "") -> list[str]:
        tracker = self.world.worker.dialog_tracker
        assert tracker is not None
        size = tracker.store.profiles.count_dialogs(name.encode(), value.encode(), tracker.store.wall)
        return [f"{name} {value}".rstrip() + f": {size}"]

    def tag(self, name: str, state: str) -> list[str]:
        """Set the state of a sharing tag, as the clusterer would."""
        assert self.cluster_state is not None
        self.cluster_state.set_sharing_tag_state(
            name.encode(), self.cluster_state.version_of_sharing_tag(name.encode()) + 1, state == "active"
        )
        return []

    def sweep(self) -> list[str]:
        """Run the timekeeper's once-per-second sweep and the worker's follow-up actions."""
        assert self.world.worker.dialog_tracker is not None
        sweep = CollectingSweep(self.world.worker.dialog_tracker)
        due = sweep.process_due_dialogs()
        sender = InDialogSender(self.world.worker, self.world.worker.dialog_tracker)
        self._senders.append(sender)  # it is part of a reference cycle, which a worker creates only once
        for key in sweep.due_keys:
            sender.send_due_requests_for_dialog(key)
        removed = sweep.remove_stale_profile_members()
        return [f"due {due}, members removed {removed}", *self.describe(self.world.collect_sent_messages())]

    def end(self, call_id: str) -> list[str]:
        """Mark a call as ended by an operator, without notifying the worker yet."""
        tracker = self.world.worker.dialog_tracker
        assert tracker is not None
        for key, _ in self.world.dialog_table.scan(0, 1000)[0]:
            if key.startswith(call_id.encode() + b"\0"):
                dialog = tracker.get_dialog(key)
                assert dialog is not None
                dialog.update(partial(mark_dialog_for_termination, now=tracker.store.wall))
        return []

    # -- messages from phones -----------------------------------------------------------------

    def register(self, name: str, source: str = "", swap: str = "", **options: str) -> list[str]:
        phone = self.phones[name]
        return self.deliver(phone, phone.register(**options), source, swap)

    def request(self, name: str, method: str, uri: str, source: str = "", swap: str = "", **options: str) -> list[str]:
        phone = self.phones[name]
        return self.deliver(phone, phone.request(method, uri, **options), source, swap)

    def dialog(self, name: str, method: str, source: str = "", swap: str = "", **options: str) -> list[str]:
        phone = self.phones[name]
        return self.deliver(phone, phone.in_dialog(method, **options), source, swap)

    def invite(self, name: str, user: str, **options: str) -> list[str]:
        return self.request(name, "INVITE", f"sip:{user}@example.com", **options)

    def reply(
        self, name: str, status: str, method: str = "INVITE", source: str = "", swap: str = "", **options: str
    ) -> list[str]:
        phone = self.phones[name]
        return self.deliver(phone, phone.reply(int(status), method, **options), source, swap)

    def ack(self, name: str, tag: str = "", source: str = "", swap: str = "") -> list[str]:
        phone = self.phones[name]
        return self.deliver(phone, phone.ack(phone.final_response(tag)), source, swap)

    def bye(self, name: str) -> list[str]:
        return self.dialog(name, "BYE")

    def cancel(self, name: str, source: str = "", swap: str = "") -> list[str]:
        phone = self.phones[name]
        return self.deliver(phone, phone.cancel(), source, swap)

    def retransmit(self, name: str, kind: str = "", source: str = "", swap: str = "") -> list[str]:
        phone = self.phones[name]
        return self.deliver(phone, phone.last_sent(kind), source, swap)

    def send(self, name: str, source: str = "") -> list[str]:
        return self.deliver(self.phones[name], self.text.encode(), source)

    def crlf(self, name: str) -> list[str]:
        return self.deliver(self.phones[name], b"\r\n\r\n")


def format_fields(part: DialogRecord | LegRecord, start_ms: int) -> str:
    """Format the non-empty fields of a dialog record or leg."""
    items = []
    for spec in fields(part):
        value = getattr(part, spec.name)
        if spec.name == "unknown_optional_fields":  # these are binary, and have their own tests
            value = [field for field in value if field[0] not in BINARY_FIELDS]
        if not value or spec.name in OMITTED_FIELDS:
            continue
        if spec.name.endswith("_ms"):
            value = (value - start_ms) / 1000
        elif spec.name in ("timeout_at", "next_check_at"):
            value -= start_ms // 1000
        elif spec.name in PAIR_LIST_FIELDS:
            pairs = [(name, text) for name, text in decode_pairs(value) if name not in BINARY_PAIR_NAMES]
            value = " ".join(f"{readable(name)}={readable(text)}" for name, text in pairs)
            value = f"({value})"
        elif isinstance(value, bytes):
            value = readable(value)
        items.append(f"{spec.name.removesuffix('_ms')}={value}")
    return " ".join(items)


def readable(text: bytes) -> str:
    """Format a record's bytes on one line, with signatures masked."""
    text = SIGNATURE.sub(rb"\1#", text)
    return "".join(chr(byte) if 32 <= byte < 127 else f"\\{byte:x}" for byte in text)


def dialog_settings(options: dict[str, str]) -> settings.DialogSettings | None:
    """Build the `[dialog]` settings from the options of the `world` command."""
    lists = {
        setting: tuple(filter(None, options.pop(name, "").split(",")))
        for name, setting in (("profiles", "profiles"), ("no_value", "profiles_no_value"))
    }
    overrides = {name: options.pop(name) for name in ("when_full", "sharing_tag") if name in options}
    automatic = options.pop("automatic", "yes") == "yes"
    if "dialogs" not in options:
        return None
    capacity = int(options.pop("dialogs"))
    return settings.DialogSettings.model_validate(
        {"enabled": True, "capacity": capacity, "automatic": automatic, **lists, **overrides}
    )


def run_command(verbs: dict[str, Callable[..., list[str]]], command: str) -> list[str]:
    """Run one command by its verb and return its output."""
    verb, *arguments = shlex.split(command)
    options = dict(argument.split("=", 1) for argument in arguments if is_option(argument))
    return verbs[verb](*(argument for argument in arguments if not is_option(argument)), **options)


def is_option(word: str) -> bool:
    """Return True if a word is key=value. URIs with parameters do not count."""
    key, equals, _ = word.partition("=")
    return bool(equals) and key.replace("_", "").isalpha()


def play(path: Path, flow: Flow) -> str:
    """Run a scenario file and return its text with the actual output filled in."""
    out: list[str] = []
    block: list[str] = []
    expected = False
    for line in path.read_text().splitlines():
        if expected:
            expected = line != ""
            if not expected:
                out.append("")
        elif line == "----":
            out.append(line)
            out += flow.run(block)
            block = []
            expected = True
        else:
            out.append(line)
            if line and not line.startswith("#"):
                block.append(line)
    return "\n".join(out).rstrip("\n") + "\n"
