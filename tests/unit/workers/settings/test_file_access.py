"""Tests for files that root prepares for a server that runs as another user."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from proxy.errors import ShmError
from sipherd.cli.command_line import check_config_and_policy
from tests.support.policy_text import EVERY_REQUEST
from workers.settings.file import load_config
from workers.settings.file_access import missing_hold_music_warnings, unreadable_file_warnings
from workers.settings.sections import Config
from workers.storage import setup
from workers.tables.runtime_dir import LOCK_FILE, lock_runtime_dir

NOBODY = 65_534

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="chown needs root")


@pytest.fixture
def directory() -> Iterator[Path]:
    """Yield a runtime directory owned by user `nobody`; pytest's own are private to root."""
    with tempfile.TemporaryDirectory() as outer:
        Path(outer).chmod(0o755)
        path = Path(outer, "var")
        path.mkdir()
        os.chown(path, NOBODY, NOBODY)
        yield path


def test_files_unreadable_by_server_user_are_reported(directory, capsys):
    file, script = directory.parent / "s.toml", directory.parent / "policy.py"
    script.write_text(f"{EVERY_REQUEST}    pass\n")
    file.write_text('[routing]\nscript = "policy.py"\n')
    config, group, groups = load_config(file), os.getegid(), os.getgroups()
    assert unreadable_file_warnings(config) == []
    script.chmod(0o640)
    warning = f"{script} cannot be read by nobody, the owner of {directory}"
    check_config_and_policy(file)
    assert capsys.readouterr().out.splitlines()[2:] == [f"{file}: {warning}."]
    assert unreadable_file_warnings(config) == [warning]
    os.setgroups([0])
    try:
        assert unreadable_file_warnings(config) == [warning], "root's groups do not apply to the server user"
        assert os.getgroups() == [0]
    finally:
        os.setgroups(groups)
    os.chown(directory, NOBODY, 0)
    assert unreadable_file_warnings(config) == [warning], "the directory's owner counts, not its group"
    os.chown(directory, 61_234, 0)
    assert unreadable_file_warnings(config) == [], "no warning for a UID without a user name"
    assert (os.geteuid(), os.getegid(), os.getgroups()) == (0, group, groups), "root's IDs are restored"
    assert os.access(script, os.R_OK, effective_ids=True)


def test_every_configured_file_is_checked_for_readability(directory):
    names = "s.toml a.py a.crt a.key b.pem trunks.pem carriers.pem AuthKey_A.p8 google.json n.key"
    files = [directory.parent / name for name in names.split()]
    for each in files:
        each.touch(0o600)
    file, script, certificate, key, more, trunks, carriers, apple, google, node = files
    tls = {"certificate": certificate, "key": key, "more": [{"certificate": more}]}
    tls |= {"client_ca": trunks, "server_ca": carriers}
    push = {"apple_key": apple, "google_account": google}
    settings = {"node": {"runtime_dir": directory}, "routing": {"script": script}, "tls": tls}
    settings["cluster"] = {"key_file": node}
    config = Config.model_validate({"path": file, "push": push, **settings})
    assert [warning.partition(" ")[0] for warning in unreadable_file_warnings(config)] == [*map(str, files)]
    os.chown(directory, 0, 0)
    assert unreadable_file_warnings(config) == []


def test_music_file_must_exist_when_media_relay_is_local(directory):
    file, music = directory.parent / "s.toml", directory.parent / "waiting.wav"
    warnings = []
    for relay in ("192.0.2.7", '192.0.2.7", "1 == 127.0.0.1:2223=2'):
        file.write_text(f'[media]\nrtpengine = ["{relay}"]\nmusic = "{music}"\n')
        warnings.append(list(missing_hold_music_warnings(load_config(file))))
    assert warnings == [[], [f"[media] music: {music} does not exist on this host"]]
    music.touch()
    assert list(missing_hold_music_warnings(load_config(file))) == []
    for invalid_path in ("", "x" * 300):  # other problems are left for the media relay to report
        file.write_text(f'[media]\nrtpengine = ["127.0.0.1"]\nmusic = "{invalid_path}"')
        assert list(missing_hold_music_warnings(load_config(file))) == []


def test_new_database_belongs_to_owner_of_its_directory(directory):
    file = directory / "sipherd.db"
    setup.create_tables(f"sqlite:///{file}")
    assert (file.stat().st_uid, file.stat().st_gid) == (NOBODY, NOBODY)
    os.chown(file, 0, 0)
    setup.create_tables(f"sqlite:///{file}")
    assert file.stat().st_uid == 0  # an existing file is left alone


def test_directory_with_files_of_root_is_rejected(directory):
    (directory / LOCK_FILE).touch(0o600)
    os.seteuid(NOBODY)
    try:
        with pytest.raises(ShmError, match="contains files of another user"):
            lock_runtime_dir(directory)
    finally:
        os.seteuid(0)
