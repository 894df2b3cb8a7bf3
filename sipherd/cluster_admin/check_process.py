"""Checks a configuration and its policy, in a process of its own because that runs the policy.

    python -m sipherd.cluster_admin.check_process CONFIG PREFIX PATH...

The configuration finds each PATH below the directory PREFIX.
The input is the running server's restart-only settings, and the last line of the output is a `Response`.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path

from proxy.errors import ConfigError, SipherdError
from sipherd.cluster_admin.messages import Response
from workers.policy.policy_check import check_policy
from workers.settings.file import load_server_config
from workers.settings.reloadable import list_restart_settings


def _check(path: Path, prefix: str, moved: list[str], running_text: str) -> Response:
    try:
        config = load_server_config(path)
        check_policy(config)
    except ConfigError as error:
        return Response(errors=list(error.errors))
    except (SipherdError, OSError) as error:
        return Response(errors=[str(error)])
    # A path in the running server's settings may be relative to the configuration's directory, or not.
    if not json.loads(running_text):  # the server is stopped
        return Response()
    staged_text = running_text
    for moved_path in moved:
        staged_text = staged_text.replace(moved_path, prefix + moved_path)
    as_given, as_staged = (list_restart_settings(json.loads(text), config) for text in (running_text, staged_text))
    restart_settings = [name for name in as_given if name in as_staged]
    if "[cluster] provisioned" not in restart_settings:
        return Response(restart_settings=restart_settings)
    from workers.provisioning.replicated_tables import describe_missing_tables  # imports SQLAlchemy

    return Response(errors=describe_missing_tables(config), restart_settings=restart_settings)


if __name__ == "__main__":
    print(f"\n{_check(Path(sys.argv[1]), sys.argv[2], sys.argv[3:], sys.stdin.read()).model_dump_json()}", end="")
