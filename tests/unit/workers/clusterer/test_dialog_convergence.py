"""Property test: three nodes handle one caller's calls and replicate in any order."""

from __future__ import annotations

import tempfile
from contextlib import suppress
from pathlib import Path

from hypothesis import example, given, settings
from hypothesis import strategies as st

from proxy.dialog.encoding.decoded import decode_dialog_record
from proxy.dialog.encoding.layout import FLAG_CDR_WRITTEN
from proxy.dialog.replication.outcome_certainty import compare_dialog_copies_by_reliability
from proxy.dialog.states import DialogEvent, DialogState, EndReason
from proxy.dialog.timers.sweep import DialogSweep
from proxy.errors import PolicyAborted
from tests.support.calls.call_messages import in_dialog_request, invite, response
from tests.support.cluster.dialog_node import ALL, KEY, Node
from tests.support.sizes import sized

NODES = 3
ACTIONS = ("invite", "retransmit", "ring", "answer", "ack", "bye", "fail", "info", "end", "sweep")
STEPS = st.lists(
    st.one_of(
        st.tuples(st.sampled_from(ACTIONS), st.integers(0, NODES - 1), st.just(0)),
        st.tuples(st.just("replicate"), st.integers(0, NODES - 1), st.integers(0, NODES - 1)),
        st.tuples(st.just("time"), st.integers(0, NODES - 1), st.integers(0, 20_000)),
    ),
    max_size=30,
)
OPENING_STEPS = [
    ("invite", 0, 0),
    ("replicate", 1, 0),
    ("answer", 1, 0),
    ("replicate", 0, 1),
    ("replicate", 2, 1),
    ("time", 1, 20_000),
    ("end", 0, 0),
    ("time", 0, 9_000),
    ("sweep", 0, 0),
]


class Calls:
    """Three-node cluster to which call events are applied."""

    def __init__(self, directory: Path) -> None:
        self.nodes = [Node(directory, number) for number in range(1, NODES + 1)]
        self.cseq = 1
        self.written: list[tuple[str, bytes]] = []  # dialog ID and record of each written CDR
        self.answered: set[bytes] = set()

    def act(self, action: str, number: int, other: int) -> None:
        node = self.nodes[number]
        node.pass_time(1)
        if action == "replicate":
            node.replicate_all_from(self.nodes[other])
        elif action == "time":
            node.pass_time(other)
        elif action == "sweep":
            self.sweep(node)
        elif action in ("invite", "retransmit"):
            self.cseq += action == "invite"
            sent = invite(cseq=self.cseq, branch=b"z9hG4bK%d" % self.cseq)
            with suppress(PolicyAborted):  # the INVITE arrived too late
                dialog = node.tracker.create(sent, b"")
                if dialog is not None:
                    dialog.join_profile(b"all", b"", 0)
        elif action in ("ring", "answer", "fail"):
            self.respond(node, action)
        elif action == "end":
            dialog = node.tracker.get_dialog(KEY)
            if dialog is not None:
                dialog.end(DialogEvent.ENDED_BY_SERVER, EndReason.MI_TERMINATION, 0)
        else:
            self.send_in_dialog(node, action)

    def respond(self, node: Node, action: str) -> None:
        branch = b"z9hG4bK%d" % self.cseq
        dialog = node.tracker.find_dialog_created_by_invite(response(200, cseq=self.cseq), branch)
        if dialog is not None and action == "ring":
            dialog.on_provisional(response(180, cseq=self.cseq), b"s", b"d")
        elif dialog is not None and action == "answer":
            dialog.on_answer(response(200, cseq=self.cseq), b"s", b"d")
            if dialog.is_live:
                self.answered.add(dialog.did)
        elif dialog is not None:
            dialog.on_failure(486)

    def send_in_dialog(self, node: Node, action: str) -> None:
        dialog = node.tracker.match_dialog(in_dialog_request(b"INFO", 50))
        if dialog is not None and action == "ack":
            dialog.on_ack()
        elif dialog is not None and action == "bye":
            dialog.on_bye_response(50, 200)
        elif dialog is not None:
            dialog.on_in_dialog_request(in_dialog_request(b"INFO", 40))

    def sweep(self, node: Node) -> None:
        """Sweep ended dialogs on `node` and note which CDRs have been written."""
        DialogSweep(node.tracker).process_due_dialogs()
        for key, payload in node.table.scan(0, 1_000)[0]:
            record = decode_dialog_record(key, payload)
            if record.flags & FLAG_CDR_WRITTEN:
                self.written.append((record.did, payload))

    def settle(self) -> None:
        """Replicate between all nodes until they converge."""
        for _ in range(2):
            for node in self.nodes:
                for other in self.nodes:
                    node.replicate_all_from(other)


@settings(max_examples=sized(60, full=150), deadline=None, derandomize=True)
@given(st.integers(0, len(OPENING_STEPS)), STEPS)
@example(8, [("bye", 1, 0), ("sweep", 0, 0)])  # a party's BYE on one node, dlg_end_dlg on another
@example(3, [("invite", 2, 0)])  # a node gets the moved copy of a call before the call that displaces it
def test_all_nodes_converge_on_same_dialogs(opening_length, steps):
    with tempfile.TemporaryDirectory() as directory:
        calls = Calls(Path(directory))
        for step in OPENING_STEPS[:opening_length]:
            calls.act(*step)
        for step in steps:
            calls.act(*step)
        calls.settle()
        views = [sorted(node.table.scan(0, 1_000)[0]) for node in calls.nodes]
        assert views[0] == views[1] == views[2]
        live = 0
        for key, payload in views[0]:
            record = decode_dialog_record(key, payload)
            live += record.state != DialogState.DELETED and bool(record.profiles)
            # Other nodes may continue a dialog that one node has set aside for a new call.
            if key == KEY:
                # A CDR is written again only for a more certain outcome (R24).
                assert record.flags & FLAG_CDR_WRITTEN or all(
                    compare_dialog_copies_by_reliability(payload, written) > 0
                    for did, written in calls.written
                    if did == record.did
                )
                assert record.did.encode() not in calls.answered or record.answered_ms
        assert [node.members.member_count(ALL, 0) for node in calls.nodes] == [live] * NODES
