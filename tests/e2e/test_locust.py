"""The Locust scenarios run against a real server without failures."""

import json
import os
import subprocess
import sys

from loadtests.nodes.servers import PROJECT_ROOT


def test_every_scenario_ends_without_a_failure(server, tmp_path):
    run = subprocess.run(
        [
            *(sys.executable, "-m", "locust", "-f", str(PROJECT_ROOT / "loadtests" / "locustfile.py")),
            *("--host", f"sip://127.0.0.1:{server.port}", "--sip-domain", server.domain),
            *("--headless", "-u", "24", "-r", "24", "-t", "10s", "--json"),
        ],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(PROJECT_ROOT)},
        capture_output=True,
        text=True,
        timeout=600,
        check=False,
    )
    assert run.returncode == 0, run.stdout + run.stderr
    rows = json.loads(run.stdout)  # Locust's CSV files are written only periodically
    done = {(row["method"], row["name"]): row["num_requests"] for row in rows}
    assert not [row for row in rows if row["num_failures"]]
    assert done["REGISTER", "first"] >= 24
    assert done["REGISTER", "refresh"] > 0
    assert done["INVITE", "until it rings"] > 0
    assert done["REGISTER", "unregister"] > 0
