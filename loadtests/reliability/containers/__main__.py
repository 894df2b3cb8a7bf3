"""Runs the commands of docs/containers.md on a real Docker engine and a real Kubernetes, during calls.

    python -m loadtests.reliability.containers dist/sipherd_*.deb [--only docker]

Docker: the container of the Compose file is replaced twice. Kubernetes: the pair gets a new policy and a rolling
update, a machine is drained, and the active node's machine loses power. The ledger then compares the calls with the
CDRs. The example files are unchanged. The machines have no mirror, so the images are built from the package that
`./package` has made.

This needs root, cgroup v1 and micromamba. The script `install` beside this file runs first. The programs, the images
and the logs of the latest run stay in the directory --lab.
"""

from __future__ import annotations

import argparse
import json
import shutil
import subprocess
import sys
import time
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Final

from loadtests.nodes.servers import PROJECT_ROOT, ServerFailed
from loadtests.reliability.containers.calls import USERS_CSV, CallsDuringWork
from loadtests.reliability.containers.kubernetes import start_kubernetes
from loadtests.reliability.containers.lab import Lab, Machine, retry
from loadtests.reliability.containers.workstation import ADDRESS, MANIFEST, Workstation
from loadtests.reliability.ledger.traffic import VIRTUAL_IP
from loadtests.results.command import LoadTestJsonReport, build_option_parser, run_load_test_and_print_report

_PODS: Final = ("sipherd-0", "sipherd-1")
_BETWEEN_EVENTS_S: Final = 15.0


def run_docker(lab: Lab, workstation: Workstation, rate: float) -> LoadTestJsonReport:
    """Follow the sections on Docker and Compose."""
    workstation.set_address(VIRTUAL_IP)  # the ledger's phones send there
    (etc := workstation.clone / "etc").mkdir()
    for name in ("conf/container/sipherd.toml", "conf/routing.py"):
        shutil.copy(workstation.clone / name, etc)
    workstation.follow_slowly("Run one container")
    workstation.follow("Compose")
    shell = f"cd {workstation.clone}/conf/container; export PUBLIC_IP={VIRTUAL_IP}; "
    in_container = f"{shell}docker compose exec -T sipherd"
    workstation.run(f"{in_container} sipherd db import -", USERS_CSV)
    calls = CallsDuringWork(rate, has_audio=False)

    def replace_container() -> None:
        for _ in range(2):
            started_at = time.monotonic()
            workstation.follow("Replace the container", shell)
            calls.outages.append((started_at, time.monotonic()))
            time.sleep(_BETWEEN_EVENTS_S)

    read_cdrs = partial(workstation.run, f"{in_container} cat /var/lib/sipherd/cdr.jsonl")
    report = calls.run(replace_container, read_cdrs)
    workstation.run(f"{shell}docker compose logs >{lab.run_directory}/compose.log; docker compose down")
    workstation.set_address(ADDRESS)
    return report


def _wait_until_failover_is_ready(lab: Lab) -> None:
    def check(pod: str) -> str:
        status = lab.run(f"kubectl exec {pod} -- sipherd ctl cluster_status")
        if not json.loads(status)["Failover"]["ready"]:
            raise ServerFailed(status)
        return status

    for pod in _PODS:
        retry(check, pod)


def _change_policy(lab: Lab, workstation: Workstation) -> None:
    manifest = workstation.clone / MANIFEST
    manifest.write_text(manifest.read_text().replace("request.reply(403)", "request.reply(404)"))
    workstation.follow("Change the configuration")
    for pod in _PODS:
        retry(lab.run, f"kubectl logs {pod} -c reloader | grep -i reloaded")


def _cut_power_of_active_node(lab: Lab, machines: list[Machine], calls: CallsDuringWork) -> None:
    (active,) = (machine for machine in machines if machine.has_address(VIRTUAL_IP))
    print(f"{time.monotonic():.3f} Power cut of {active.name}", file=sys.stderr, flush=True)
    calls.record_power_cut()
    active.cut_power()
    time.sleep(2 * _BETWEEN_EVENTS_S)
    active.boot()
    _wait_until_failover_is_ready(lab)


def run_kubernetes(lab: Lab, workstation: Workstation, rate: float) -> LoadTestJsonReport:
    """Follow the section on Kubernetes, and cut the power of a machine."""
    workstation.push_images()
    machines = start_kubernetes(lab)
    workstation.follow("Install")
    lab.run("kubectl exec -i sipherd-0 -- sipherd db import -", USERS_CSV)
    retry(lab.run, f"kubectl exec sipherd-1 -- sipherd user list | grep {USERS_CSV.split()[-1].partition(',')[0]}")
    _wait_until_failover_is_ready(lab)
    calls = CallsDuringWork(rate, has_audio=True)

    def operate() -> None:
        _change_policy(lab, workstation)
        for heading in ("Update", "Drain a machine"):
            workstation.follow(heading)
        _wait_until_failover_is_ready(lab)
        _cut_power_of_active_node(lab, machines, calls)

    def read_cdrs() -> str:
        workstation.follow("Collect the CDRs")
        return (workstation.clone / "cdr.jsonl").read_text()

    report = calls.run(operate, read_cdrs)
    for pod in _PODS:
        warnings = json.loads(lab.run(f"kubectl exec {pod} -- sipherd ctl warnings"))["Warnings"]
        report["problems"] += [f"{pod} warns: {text}" for text in warnings]
    return report


def measure(args: argparse.Namespace, _: Path) -> tuple[LoadTestJsonReport, bool]:
    """Run the selected parts. Everything that they start has ended on return."""
    subprocess.run([Path(__file__).with_name("install"), args.lab], stdout=sys.stderr, check=True)
    parts = {"docker": run_docker, "kubernetes": run_kubernetes}
    report = {}
    with ExitStack() as stack:
        lab = Lab(args.lab.resolve(), stack)
        workstation = Workstation(lab, args.package)
        workstation.follow("Build the image")
        for name in [args.only] if args.only else parts:
            report[name] = parts[name](lab, workstation, args.rate)
            print(name, report[name], file=sys.stderr, flush=True)
    return report, not any(each["problems"] for each in report.values())


if __name__ == "__main__":
    parser = build_option_parser(__doc__, rate=(1.0, "calls per second"))
    parser.add_argument("package", type=Path, help="the Debian package of sipherd")
    parser.add_argument("--only", choices=("docker", "kubernetes"))
    parser.add_argument("--lab", type=Path, default=PROJECT_ROOT / "build/containers")
    sys.exit(run_load_test_and_print_report(measure, parser.parse_args()))
