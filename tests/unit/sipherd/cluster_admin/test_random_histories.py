"""Random edits on any node, applies, merges, undos, stashes, failures, full disks and nodes that are down.

The judge knows nothing of versions. It follows *slots*, such as a line of the policy, to which each edit gives a value
that no slot has had before. It requires that no command loses a value without `--force`, and that each result is true.
"""

from __future__ import annotations

import errno
import os
import random
import re
from collections import Counter
from itertools import count

import pytest

from proxy.errors import SipherdError
from sipherd.cluster_admin import node_files, plan
from tests.support.sizes import sized
from tests.support.workers.apply_cluster import SimulatedCluster

pytestmark = pytest.mark.slow

SLOTS = ("FIRST", "SECOND", "rules/a.txt", "rules/b.txt", "mode")
COMMANDS = [{}] * 6 + [{"merge": True}] * 3 + [{"undo": True}] * 3 + [{"force": True}, {"dry_run": True}]


def read_slots(files):
    policy, mode = files["routing.py"]
    slots = {name: files.get(name, (None,))[0] for name in SLOTS} | {"mode": mode}
    return slots | dict(re.findall(r"(FIRST|SECOND) = (\d+)", policy))


def identify_write(status):
    return status.st_ino, status.st_mtime_ns, status.st_size


class History:
    def __init__(self, directory, seed, monkeypatch):
        self.random = random.Random(seed)
        self.synced = set()
        monkeypatch.setattr(os, "fsync", lambda fd: self.synced.add(identify_write(os.fstat(fd))))
        self.cluster = SimulatedCluster(directory, self.random.choice([1, 2]), self.random.choice([2, 2, 3]))
        self.cluster.apply()
        self.nodes = list(self.cluster.nodes.values())
        self.clock = count(1)
        self.outcomes = Counter()
        # By node and slot: the values that the node has had, and when an operator chose the present one.
        self.known = {(x.number, slot): {value} for x in self.nodes for slot, value in self.read()[x.number].items()}
        self.chosen_at = dict.fromkeys(self.known, 0)
        self.agreed = self.read()[
            1
        ]  # what all nodes ran after the last command; None if that has failed or skipped one
        self.undo_target = None
        self.applied = [self.agreed]
        self.author = None  # the node that has applied the step from `undo_target` to `agreed`
        self.full_node = None
        install_durably = node_files.install_durably
        monkeypatch.setattr(node_files, "install_durably", lambda *args: self.use_disk(*args) or install_durably(*args))
        self.on_write = lambda: False
        write_entry = node_files.write_entry
        monkeypatch.setattr(node_files, "write_entry", lambda *args: self.on_write() or write_entry(*args))

    def use_disk(self, _staged, path):
        if self.full_node and path.is_relative_to(self.full_node.directory.parent):
            raise OSError(errno.ENOSPC, "No space left on device")

    def stash(self):
        """Take another node's latest change of the policy back, as `git stash` does. No node may apply that."""
        lines = [(x, self.agreed[x], self.undo_target[x]) for x in SLOTS[:2] if self.agreed[x] != self.undo_target[x]]
        if not lines or any(x.is_down for x in self.nodes) or any(x != self.agreed for x in self.read().values()):
            return
        node = self.random.choice([node for node in self.nodes if node is not self.author])
        text = node.read_files()["routing.py"][0]
        for slot, new, old in lines:
            node.edit("routing.py", f"{slot} = {new}\n", f"{slot} = {old}\n")
        self.cluster.on_step = lambda: False
        for source, merge in ((node, False), (node, True), (self.author, True)):
            with pytest.raises(SipherdError, match=r"(?s)would take back version.*Nothing has changed"):
                self.cluster.apply(source.number, merge=merge)
        node.write("routing.py", text)

    def read(self):
        return {node.number: read_slots(node.read_files()) for node in self.nodes}

    def edit(self, nodes):
        slot, now = self.random.choice(SLOTS), next(self.clock)
        for node in nodes:
            if slot == "mode":
                (node.directory / "routing.py").chmod(0o600 | now % 64)
            elif slot.isupper():
                node.edit("routing.py", f"{slot} = {self.read()[node.number][slot]}\n", f"{slot} = {now}\n")
            elif now % 3:
                node.write(slot, str(now))
            elif (text := self.read()[node.number][slot]) and any(slots[slot] == text for slots in self.applied):
                (node.directory / slot).unlink()
            else:
                continue
            self.known[node.number, slot].add(self.read()[node.number][slot])
            self.chosen_at[node.number, slot] = now

    def run_command(self, source, options):
        """Return "OK", "interrupted" or the error."""
        fault, countdown = self.random.choice([None] * 5 + ["interrupt", "crash", "fail", "reject", "full"]), count()
        position = self.random.randrange(3 if fault == "crash" else 16 * len(self.nodes))

        def strike():
            if next(countdown) == position and fault != "fail":
                raise KeyboardInterrupt
            return fault == "fail" and next(countdown) // 2 == position

        self.on_write = strike if fault == "crash" else lambda: False
        self.cluster.on_step = strike if fault in ("interrupt", "fail") else lambda: False
        self.random.choice(self.nodes).rejects_reloads = fault == "reject"
        self.full_node = self.random.choice(self.nodes) if fault == "full" else None
        self.has_fault = fault is not None
        try:
            self.cluster.apply(source.number, **options)
        except SipherdError as error:
            return str(error)
        except KeyboardInterrupt:
            return "interrupted"
        finally:
            self.on_write = lambda: False
            self.full_node = None
            for node in self.nodes:
                node.rejects_reloads = False
                with node_files.NodeFiles(node.directory, node.directory.with_name("var")).locked("the test"):
                    pass  # completes what a crash has left half written
        return "OK"

    def command(self):
        source = self.random.choice([node for node in self.nodes if not node.is_down])
        options = {**self.random.choice(COMMANDS), "skip_unreachable": self.random.random() < 0.8}
        before, ran = self.read(), [node.running for node in self.nodes]
        outcome = self.run_command(source, options)
        after, report = self.read(), self.cluster.report.fields
        is_untouched = (before, ran) == (after, [node.running for node in self.nodes])
        kind = next((name for name in ("merge", "undo", "force", "dry_run") if name in options), "apply")
        self.outcomes[kind, outcome if outcome in ("OK", "interrupted") else "failed"] += 1
        self.judge_losses(kind, before, after)
        if "Nothing has changed" in outcome or kind == "dry_run" or (outcome == "OK" and not report["changed"]):
            assert is_untouched
        if outcome != "OK":
            self.judge_failure(outcome, before, after, report)
        is_only_editor = all(slots == self.agreed for number, slots in before.items() if number != source.number)
        if is_only_editor and kind != "undo" and not self.has_fault and not any(x.is_down for x in self.nodes):
            removed = [x for x, value in before[source.number].items() if value is None and self.agreed[x]]
            is_reversal = any(f"{name} on node {source.number} would take back" in outcome for name in removed)
            assert outcome == "OK" or is_reversal, "a false refusal"
        if outcome == "OK" and kind != "dry_run":
            self.judge_success(kind, source, before, after, report)
        elif "Nothing has changed" not in outcome and kind != "dry_run":
            self.agreed = self.undo_target = None
            self.applied += after.values()

    def judge_failure(self, outcome, before, after, report):
        assert report["version"] is None
        if "No space left" in outcome:
            assert outcome.count("No space left on device: '/") == 1
        if "Nothing has changed" in outcome:
            assert not report["changed"]
            assert not any(node["files"] or node["action"] for node in report["nodes"])
        if "All nodes have their files as they were" in outcome:
            assert before == after
        for node in self.nodes:
            running = read_slots(node.running)
            if f"Node {node.number} runs the previous version" in outcome:
                assert running != after[node.number]
            if f"Node {node.number} runs the files that it had before" in outcome:
                assert running == before[node.number]

    def judge_success(self, kind, source, before, after, report):
        result = after[source.number]
        assert report["skipped"] == [node.number for node in self.nodes if node.is_down] or self.has_fault
        for node in self.nodes:
            if node.number not in report["skipped"]:
                kept = " ".join(warning for warning in report["warnings"] if "keeps what is not in" in warning)
                assert all(value == result[slot] or slot in kept for slot, value in after[node.number].items())
                assert read_slots(node.running) == after[node.number]
                writes = {identify_write((node.directory / name).stat()) for name in node.read_files()}
                assert writes <= self.synced, "a power failure could empty a file"
        if kind in ("apply", "force"):
            assert result == before[source.number]
        is_agreed = not report["skipped"] and all(slots == result for slots in after.values())
        if kind == "undo" and self.undo_target and all(slots == self.agreed for slots in before.values()):
            assert result == self.undo_target, "--undo goes back exactly one version"
        if kind == "undo" or result != self.agreed or not is_agreed:
            self.undo_target = self.agreed if is_agreed and kind != "undo" else None
            self.author = source
        self.agreed = result if is_agreed else None
        self.applied.append(result)

    def judge_losses(self, kind, before, after):
        now, known, chosen_at = next(self.clock), {x: set(y) for x, y in self.known.items()}, dict(self.chosen_at)
        for number, slot in self.known:
            old, new = before[number][slot], after[number][slot]
            if old == new:
                continue
            donors = [each for each in before if before[each][slot] == new]
            if kind == "undo":
                is_applied = any(slots[slot] == old for slots in self.applied)
                assert is_applied or all(each[slot] == old for each in before.values()), f"--undo has lost {old}"
            elif kind != "force":
                assert any(old in known[donor, slot] for donor in donors), f"node {number} has lost {slot} = {old}"
                is_newer = any(chosen_at[donor, slot] > chosen_at[number, slot] for donor in donors)
                assert new not in known[number, slot] or is_newer or new is None, f"{slot} = {new} has come back"
            for each in before if kind in ("undo", "force") else donors:
                self.known[number, slot] |= known[each, slot] | {new}
                self.known[each, slot] |= {old} if kind == "force" else set()
            is_chosen = kind in ("undo", "force")
            self.chosen_at[number, slot] = now if is_chosen else max(chosen_at[each, slot] for each in donors)
        if kind == "undo":
            self.applied += before.values() if before != after else ()

    def play(self, steps):
        for _ in range(steps):
            match self.random.choice(["edit"] * 4 + ["deploy", "power"] + ["command"] * 7):
                case "edit":
                    self.edit([self.random.choice(self.nodes)])
                case "deploy" if self.agreed and all(slots == self.agreed for slots in self.read().values()):
                    self.edit(self.nodes)
                case "power":
                    down = self.random.choice([*self.nodes, None, None])
                    for node in self.nodes:
                        node.is_down = node is down
                case "command":
                    self.command()
                    if self.agreed and self.undo_target and self.random.random() < 0.5:
                        self.stash()


# an interruption of the last step; a full disk that also prevents the restore; the undo of a deployed new file;
# a merge after two nodes have applied one edit, and only one has undone it
REGRESSION_SEEDS = (15, 69, 241, 205)


@pytest.mark.parametrize("seed", sorted({*range(sized(3, full=300)), *REGRESSION_SEEDS}))
def test_no_edit_is_lost_without_a_refusal_and_every_result_is_true(tmp_path, monkeypatch, seed):
    history = History(tmp_path, seed, monkeypatch)
    history.play(40)
    assert history.outcomes.total() > 5


def test_judge_notices_an_apply_that_overwrites(tmp_path, monkeypatch):
    monkeypatch.setattr(plan, "list_lost_changes", lambda *_: [])
    with pytest.raises(AssertionError, match=r"has lost|has come back"):
        History(tmp_path, 0, monkeypatch).play(200)
