"""A real sipherd node with database storage."""

from __future__ import annotations

from pathlib import Path

from loadtests.nodes.warm_start import PreloadedServer
from workers.control.client import send_command


class StorageNode(PreloadedServer):
    """A sipherd server with `[storage]` settings."""

    def __init__(self, directory: Path, storage: str, extra_settings: str = "") -> None:
        super().__init__(directory, "")
        self.configure(storage, extra_settings)

    def configure(self, storage: str, extra_settings: str = "") -> None:
        self.config_path.write_text(
            f'[node]\nruntime_dir = "var"\ndomains = ["example.com"]\n'
            f'[listen]\nudp = ["127.0.0.1:{self.port}"]\nreceive_buffer = 1048576\n'
            "[workers]\nudp = 2\ndrain_seconds = 1\ninbox_bytes = 262144\n"
            "[location]\ncapacity = 2000\n"
            f"[registrar]\nexpires_jitter = 0\n[storage]\n{storage}\n"
            f"{extra_settings}\n"
        )

    def read_statistic(self, name: str) -> int:
        return int(self.ctl("get_statistics", statistics=[name]).get(name, 0))

    def storage_pid(self) -> int:
        rows = self.ctl("ps")["Processes"]
        return next((int(row["PID"]) for row in rows if row["Type"] == "storage"), 0)

    def is_registered(self, user: str) -> bool:
        response = send_command(self.runtime_dir, "ul_show_contact", {"table_name": "location", "aor": user})
        return "result" in response
