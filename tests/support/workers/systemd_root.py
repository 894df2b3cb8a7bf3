"""The files of a system that has booted systemd and has sipherd's unit, below a temporary root directory."""

from pathlib import Path

from loadtests.nodes.servers import PROJECT_ROOT
from workers.system.systemd_units import SystemdUnits


class SystemdRoot(SystemdUnits):
    def __init__(self, root, config_path=Path("/etc/sipherd/sipherd.toml")):
        super().__init__(root)
        (root / "run/systemd/system").mkdir(parents=True)
        (root / "etc/systemd/system").mkdir(parents=True)
        unit = (PROJECT_ROOT / "conf/sipherd.service").read_text()
        self.write("lib/systemd/system/sipherd.service", unit.replace("/etc/sipherd/sipherd.toml", str(config_path)))

    def write(self, name, text=""):
        (self.root / name).parent.mkdir(parents=True, exist_ok=True)
        (self.root / name).write_text(text)

    def enable_now(self, *units):
        for unit in units:
            self.write(f"run/systemd/units/invocation:{unit}.service")
            self.write(f"etc/systemd/system/multi-user.target.wants/{unit}.service")

    def reload(self):
        return True
