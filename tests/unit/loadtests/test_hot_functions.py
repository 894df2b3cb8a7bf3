"""The list of hot functions, and its effect on the compiled library."""

from __future__ import annotations

import shutil
import subprocess

import pytest

from loadtests.nodes.servers import PROJECT_ROOT
from loadtests.speed.hot_functions import linker_glob_for_symbol


@pytest.mark.parametrize(
    ("symbol", "pattern"),
    [
        ("__pyx_f_5proxy_4core_4fork_4Fork_on_2xx", "__pyx_f_*4Fork_on_2xx"),
        ("__pyx_pw_5proxy_4core_4fork_4Fork_13start", "__pyx_pw_*Fork_*start"),
        ("__pyx_gb_5proxy_4core_4fork_7generator2", "__pyx_gb_*generator*"),
        ("__Pyx_GetItemInt_Fast.isra.0", "__Pyx_GetItemInt_Fast.isra.0"),
    ],
)
def test_pattern_survives_a_new_method_in_the_module(symbol, pattern):
    assert linker_glob_for_symbol("proxy.core.fork", symbol) == pattern


@pytest.mark.compiled
@pytest.mark.skipif(not shutil.which("nm"), reason="Debian's package binutils is missing")
@pytest.mark.optimised
def test_hot_functions_of_different_packages_are_close_together():
    (library,) = PROJECT_ROOT.glob("proxy/libsipherd.*.so")
    lines = subprocess.check_output(["nm", "--defined-only", library], text=True).splitlines()
    addresses = {line.split()[2]: int(line.split()[0], 16) for line in lines}
    receive = addresses["__pyx_f_5proxy_4core_10proxy_core_9ProxyCore_receive_batch"]
    loop = addresses["__pyx_f_7workers_3udp_10event_loop_15WorkerEventLoop_run_iteration"]
    assert abs(receive - loop) < library.stat().st_size // 50
