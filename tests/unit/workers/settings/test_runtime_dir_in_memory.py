"""A `runtime_dir` in /run, which keeps a frozen disk from stopping SIP, and what a reboot must not delete with it."""

from pathlib import Path

import pytest

from sipherd.cluster_admin.versions import find_version_directory
from tests.support.workers.systemd_root import SystemdRoot
from workers.clusterer.saved_state import load_clusterer_state_file
from workers.settings import file_access
from workers.settings.file import load_config
from workers.settings.sandbox import Sandbox
from workers.tables import runtime_dir

CLUSTER = '[cluster]\ninsecure = true\npeers = { 1 = "tcp://127.0.0.1", 2 = "tcp://127.0.0.2" }\n'
DATABASE = '[auth]\nenabled = true\n[storage]\nurls = ["sqlite:///{}/sipherd/users.db"]\n'
CDRS = '[dialog]\nenabled = true\ncdr_file = "{}/sipherd/cdr.jsonl"\n'


@pytest.fixture
def load(tmp_path, monkeypatch):
    """A function that loads a configuration on a machine whose /run and /var/lib are `run` and `lib` beside it."""
    for name in ("run/sipherd", "lib/sipherd"):
        (tmp_path / name).mkdir(parents=True)
    monkeypatch.setattr(runtime_dir, "VOLATILE_ROOT", tmp_path / "run")
    monkeypatch.setattr(file_access, "VOLATILE_ROOT", tmp_path / "run")
    monkeypatch.setattr(runtime_dir, "_DURABLE_ROOT", tmp_path / "lib")

    def load(directory, settings=""):
        node = f'[node]\nruntime_dir = "{directory}"\nsecret = "the secret of all nodes, 32 bytes"\n'
        (tmp_path / "sipherd.toml").write_text(node + settings)
        return load_config(tmp_path / "sipherd.toml")

    return load


@pytest.mark.parametrize(("name", "is_kept"), [("sipherd", True), ("other", False)], ids=["counterpart", "control"])
def test_maintenance_and_versions_survive_a_reboot(load, context, tmp_path, name, is_kept):
    context.config = load(f"run/{name}", CLUSTER)
    directory = context.config.node.runtime_dir
    directory.mkdir(exist_ok=True)
    state = load_clusterer_state_file(context, 1)
    state.is_in_maintenance = True
    state.write()
    for file in directory.iterdir():
        file.unlink()
    assert load_clusterer_state_file(context, 2).is_in_maintenance == is_kept
    assert (find_version_directory(directory) == tmp_path / "lib/sipherd-versions") == is_kept


def test_versions_that_an_earlier_release_has_stored_in_memory_stay_in_use(load, tmp_path):
    (tmp_path / "run/sipherd-versions").mkdir()
    assert find_version_directory(load("run/sipherd").node.runtime_dir) == tmp_path / "run/sipherd-versions"


@pytest.mark.parametrize(
    ("directory", "settings", "loss"),
    [
        ("lib/sipherd", DATABASE.format("lib") + CDRS.format("lib"), ""),
        ("run/sipherd", CLUSTER + DATABASE.format("lib") + CDRS.format("lib"), ""),
        ("run/sipherd", CLUSTER + DATABASE.format("run"), "users.db is in memory"),
        ("run/sipherd", CLUSTER + CDRS.format("run"), "cdr.jsonl is in memory"),
        ("run/sipherd", CDRS.format("lib"), ""),
        ("run/other", CDRS.format("lib"), "loses the CDRs"),
        ("run/sipherd", "", ""),
        ("run/other", CLUSTER, "ends maintenance"),
    ],
)
def test_check_names_what_a_reboot_would_lose(load, directory, settings, loss):
    warnings = file_access.unreadable_file_warnings(load(directory, settings))
    assert [loss in text for text in warnings] == [True] * bool(loss)


def test_service_may_write_the_directory(tmp_path):
    assert not [*Sandbox(SystemdRoot(tmp_path)).find_warnings([], [Path("/run/sipherd")])]
