"""Short runs of `loadtests.reliability.shared_database`: two servers on one failing database."""

from __future__ import annotations

from loadtests.databases.database_proxy import run_proxy_in_thread
from loadtests.nodes.servers import wait_for
from loadtests.reliability.shared_database import run


def test_two_servers_keep_confirmed_bindings_under_faults(shared_store, tmp_path):
    assert run(tmp_path, shared_store, "write-through", rounds=2, users=30, seed=3) == []


def test_reconnected_server_loads_bindings_written_by_other(shared_store, make_node, make_phone):
    """The server learns of the other's registrations without a restart."""
    url = shared_store.prepare_empty_database("cut")
    cable = shared_store.make_tcp_proxy()
    by_cable = url.replace(f":{shared_store.port}/", f":{cable.port}/") + shared_store.url_query_for_short_timeout
    with run_proxy_in_thread(cable):
        nodes = []
        for number, address in enumerate((by_cable, url), 1):
            node = make_node(f'urls = ["{address}"]\nmode = "single-instance-sql-write-through"')
            node.config_path.write_text(node.config_path.read_text().replace("[node]", f"[node]\nid = {number}"))
            nodes.append(node.start())
        cut_off, other = nodes

        def state() -> str:
            return str(cut_off.ctl("db_status")["databases"][0]["state"])

        phone = make_phone(other)
        wait_for(lambda: phone.try_register("before") == 200)
        cable.is_link_down = True
        wait_for(lambda: state() == "down")
        assert phone.try_register("meanwhile") == 200
        cable.is_link_down = False
        wait_for(lambda: cut_off.is_registered("meanwhile"))
        assert cut_off.is_registered("before")
