"""Builds the C load generators and runs generator.c against a server."""

from __future__ import annotations

import hashlib
import os
import subprocess
import tempfile
from pathlib import Path
from typing import Any

from loadtests.machine.ports import find_free_port
from loadtests.nodes.servers import Server, parse_last_json_line

_PHONES_DIR = Path(__file__).parent
_C_HEADER_FILES = sorted(_PHONES_DIR.glob("*.h"))


def compile_load_generator(name: str = "generator") -> Path:
    """Compile the load generator `<name>.c` and return the binary's path. The binary is cached
    until the source changes.
    """
    source = _PHONES_DIR / f"{name}.c"
    sources = b"".join(path.read_bytes() for path in (source, *_C_HEADER_FILES))
    source_hash = hashlib.sha256(sources).hexdigest()[:16]
    directory = Path(tempfile.gettempdir()) / "sipherd-loadtests"
    directory.mkdir(exist_ok=True)
    binary = directory / f"{name}-{source_hash}"
    if not binary.exists():
        temporary = binary.with_suffix(f".{os.getpid()}")  # other processes may be building it too
        command = ["cc", "-O2", "-Wall", "-Wextra", "-Werror", "-o", str(temporary), str(source), "-lssl", "-lcrypto"]
        subprocess.run(command, check=True)
        temporary.rename(binary)
    return binary


def first_source_port_for_server(server: Server) -> int:
    """Return the first local port that the load generator uses for a server.

    The port is fixed per server, so that repeated runs refresh the same contacts instead of adding
    new ones.
    """
    if not server.load_generator_port:
        server.load_generator_port = find_free_port(2)
    return server.load_generator_port


def run_load_generator(
    server: Server, mode: str, *options: object, timeout: float = 180, strict: bool = True
) -> dict[str, Any]:
    """Run the C load generator against a server and return its JSON result.

    `mode` is the kind of load, such as "refresh" or "call", and `options` are further command-line
    arguments (see generator.c). With `strict`, raise RuntimeError if an operation failed.
    """
    process = subprocess.run(
        [
            str(compile_load_generator()),
            mode,
            "-t",
            f"{server.host}:{server.port}",
            "-p",
            str(server.pid),
            "-f",
            str(first_source_port_for_server(server)),
            "-D",
            server.domain,
            *map(str, options),
        ],
        capture_output=True,
        text=True,
        timeout=timeout,
        check=False,
    )
    if process.returncode == 2 or not process.stdout:
        raise RuntimeError(f"generator {mode}: {process.stderr}")
    result: dict[str, Any] = parse_last_json_line(process.stdout)
    if process.returncode and strict:
        log_tail = server.log[-2_000:]
        raise RuntimeError(f"{server.name}, {mode}: operations failed: {result}\n{log_tail}")
    return result


class TlsLoadGenerator:
    """A running generator.c whose phones keep their TLS connections from one measurement to the next."""

    def __init__(self, server: Server, mode: str, *options: object) -> None:
        """Connect and register the phones; raise RuntimeError if that fails."""
        self._server = server
        target = ("-T", "-t", f"{server.host}:{server.tcp_port + 1}", "-D", server.domain)
        self._process = subprocess.Popen(
            [str(compile_load_generator()), mode, *target, *map(str, options), "-d", "0"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        self._read_result()

    def run(self, seconds: float) -> dict[str, Any]:
        """Run the load and return its JSON result; raise RuntimeError if a connection is lost."""
        print(seconds, file=self._process.stdin, flush=True)
        return self._read_result()

    def _read_result(self) -> dict[str, Any]:
        assert self._process.stdout is not None
        if line := self._process.stdout.readline():
            return dict(parse_last_json_line(line))
        raise RuntimeError(f"{self._server.name}: {self._process.communicate()[1]}{self._server.log[-2_000:]}")

    def stop(self) -> None:
        """End the generator, which resets all its connections."""
        with self._process:
            self._process.kill()
