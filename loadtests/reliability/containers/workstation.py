"""The machine with the Docker engine, on which the commands of docs/containers.md run."""

from __future__ import annotations

import re
import shutil
import sys
import time
from pathlib import Path
from typing import Final

from loadtests.nodes.servers import PROJECT_ROOT
from loadtests.reliability.containers.kubernetes import PAUSE_IMAGE
from loadtests.reliability.containers.lab import Lab, Machine, retry

ADDRESS: Final = "192.0.2.30"
MANIFEST: Final = "conf/container/kubernetes.yaml"
_SERVICES: Final = "dockerd --storage-driver overlay2 --oom-score-adjust 0 &\nuntil docker info; do sleep 1; done\n"
_DOCKERIGNORE: Final = "*\n!sipherd.deb\n!conf/container/sipherd.toml\n!conf/routing.py\n"  # keeps the cache valid
# There is neither a mirror nor a registry. So a build takes the finished package, and a push writes a file.
_OFFLINE_DOCKER: Final = """docker() {
    case $1 in
    build) command docker build --build-arg PACKAGE=sipherd.deb "${@:2}" ;;
    push)
        file=$LAB/images/$(command docker inspect --format '{{slice .Id 7 19}}' "$2").tar
        [[ -e $file ]] || command docker save --output "$file" "$2"
        echo "$file" >>"$HOME/pushed" ;;
    *) command docker "$@" ;;
    esac
}
"""


def read_commands(heading: str) -> str:
    """Return the commands under a heading of the page."""
    page = (PROJECT_ROOT / "docs/containers.md").read_text()
    section = re.search(rf"(?ms)^#+ {heading}\n(.*?)(?=^#|\Z)", page)[1]
    return "".join(re.findall(r"(?m)^    (.*\n)", section))


class Workstation(Machine):
    """Has the example files and a Debian package of sipherd in its working directory."""

    def __init__(self, lab: Lab, package: Path) -> None:
        super().__init__(lab, 3, "workstation", ADDRESS, _SERVICES)
        self.clone = lab.run_directory / "clone"
        shutil.copytree(PROJECT_ROOT / "conf", self.clone / "conf", ignore=shutil.ignore_patterns("node_modules"))
        shutil.copy(package, self.clone / "sipherd.deb")
        (self.clone / ".dockerignore").write_text(_DOCKERIGNORE)
        plugins = lab.run_directory / ".docker/cli-plugins"
        plugins.mkdir(parents=True)
        shutil.copy(next(x for x in (lab.directory / "conda").rglob("docker-compose") if x.is_file()), plugins)
        (lab.directory / "images").mkdir(exist_ok=True)
        self.boot()
        self.run(f"""
            docker ps --all --quiet | xargs --no-run-if-empty docker rm --force
            docker volume prune --force
            docker inspect debian:12-slim >/dev/null || docker import $LAB/base.tar debian:12-slim
            docker inspect {PAUSE_IMAGE} >/dev/null || tar -cC $LAB/debian/usr/bin catatonit |
                docker import --change 'ENTRYPOINT ["/catatonit", "-P"]' - {PAUSE_IMAGE}
        """)

    def _prepare_shell(self) -> str:
        tag = re.search(r"image: .*/sipherd:(\S+)", (self.clone / MANIFEST).read_text())[1]
        return f"{_OFFLINE_DOCKER}cd {self.clone}\nTAG={tag}\n"

    def follow(self, heading: str, preparation: str = "") -> None:
        """Run the commands under a heading of the page, after those in `preparation`."""
        print(f"{time.monotonic():.3f} {heading}", file=sys.stderr, flush=True)
        self.run(f"{self._prepare_shell()}{preparation}\n{read_commands(heading)}")

    def follow_slowly(self, heading: str) -> None:
        """Repeat each command under a heading until it succeeds, as a reader would while the server starts."""
        for command in read_commands(heading).splitlines():
            retry(self.run, self._prepare_shell() + command)

    def push_images(self) -> None:
        """Write the images that the Kubernetes nodes import, and remove those of earlier runs."""
        self.follow("Push the images", f"docker push {PAUSE_IMAGE}")
        pushed = (self._lab.run_directory / "pushed").read_text().split()
        for file in (self._lab.directory / "images").iterdir():
            if str(file) not in pushed:
                file.unlink()
