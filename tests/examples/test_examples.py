"""The policies in conf/examples match their transcripts; --rewrite updates these."""

from pathlib import Path

import pytest

from tests.support.calls.flow import play
from tests.support.calls.transcript import EXAMPLES, Transcript
from workers.settings.file import load_config

FILES = sorted(Path(__file__).parent.glob("*.txt"))
SCRIPTS = sorted(EXAMPLES.glob("*.py"))


@pytest.mark.parametrize("path", FILES, ids=lambda path: path.stem)
def test_example_matches_transcript(path, request):
    transcript = Transcript()
    text = play(path, transcript)
    if request.config.getoption("--rewrite"):
        path.write_text(text)
    assert text == path.read_text()
    transcript.kit.advance(400)
    assert transcript.kit.world.transaction_and_timer_counts() == (0, 0, 0)


@pytest.mark.parametrize("script", SCRIPTS, ids=lambda path: path.stem)
def test_every_example_has_configuration_and_transcript(script, tmp_path):
    settings = script.with_suffix(".toml").read_text()
    copy = tmp_path / "s.toml"
    copy.write_text(settings)
    (tmp_path / script.name).write_text(script.read_text())
    assert load_config(copy).routing.script == tmp_path / script.name
    assert [path for path in FILES if path.name.startswith(script.stem)]
