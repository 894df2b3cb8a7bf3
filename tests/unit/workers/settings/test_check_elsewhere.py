"""`sipherd check` of a deployment tool's temporary copy, whose relative paths refer to another directory."""

import pytest

from proxy.errors import ConfigError
from sipherd.cli import quick_commands
from sipherd.cli.command_line import run_command

SETTINGS = '[node]\nid = "file:node.id"\n'


@pytest.mark.parametrize(("directory", "has_option"), [("ansible-tmp-1.5-2-3", False), ("staging", True)])
def test_copy_is_checked_as_the_installed_file(tmp_path, monkeypatch, capsys, directory, has_option):
    installed = tmp_path / "sipherd.toml"
    installed.write_text("the old content is not read")
    (tmp_path / "node.id").write_text("1")
    monkeypatch.setattr(quick_commands, "DEFAULT_CONFIG_FILES", (installed,))
    copy = tmp_path / directory / ".source.toml"
    copy.parent.mkdir()
    copy.write_text(SETTINGS)
    command = ["check", "-c", str(copy)]
    if has_option:
        with pytest.raises(ConfigError, match=r"node\.id"):
            run_command(command)
        command += ["--as", str(installed)]
    assert not run_command(command)
    assert capsys.readouterr().out.startswith(f"{installed}: no errors.")
    copy.write_text(f"{SETTINGS}domain = 1\n")
    with pytest.raises(ConfigError, match=r"sipherd\.toml:3: unknown setting"):
        run_command(command)
