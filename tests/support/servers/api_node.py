"""Starts a node with the provisioning API, and checks the API's errors."""

from __future__ import annotations

from loadtests.machine.ports import find_free_port
from loadtests.nodes.api_client import ApiClient, ApiResponse, build_control_section_toml
from loadtests.nodes.servers import wait_for
from loadtests.nodes.storage_node import StorageNode
from loadtests.nodes.warm_start import shared_fork_server

SECRET = "very secret"


def start_api_node(node: StorageNode, urls: list[str], more: str = "") -> ApiClient:
    shared_fork_server().preload_module("workers.control.api.endpoint")
    api = ApiClient(find_free_port())
    node.configure(f"urls = {urls!r}\nlist_bytes = 4096", build_control_section_toml(api.port) + more)
    node.start()
    wait_for(api.is_up)
    return api


def assert_problem(reply: ApiResponse, status: int, field: str = "") -> None:
    assert reply.status == reply.body["status"] == status, reply
    assert reply.headers["Content-Type"] == "application/problem+json"
    assert [error["field"] for error in reply.body["errors"]] == ([field] if field else [])
    assert field in reply.body["detail"]
    assert SECRET not in str(reply.body)
