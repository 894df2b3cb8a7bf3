"""A Kubernetes cluster of two machines. Its control plane and DNS server run in the phones' namespace.

The pods use the host's network, so the cluster needs no kube-proxy.
"""

from __future__ import annotations

import json
import secrets
import shutil
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from loadtests.reliability.containers.lab import Lab, Machine, retry
from loadtests.reliability.ledger.pair import ROUTER_IP
from loadtests.reliability.ledger.setup import NODE_IPS

PAUSE_IMAGE: Final = "localhost/pause:1"
_CONTAINERD_CONFIG: Final = f"""version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{PAUSE_IMAGE}"
disable_apparmor = true
restrict_oom_score_adj = true
cni.conf_dir = "{{run}}/cni"
cni.bin_dir = "{{lab}}/debian/usr/lib/cni"
"""
# A node is not ready without a pod network, although no pod uses it.
_POD_NETWORK: Final = {"cniVersion": "0.4.0", "name": "unused", "plugins": [{"type": "loopback"}]}
_KUBELET_CONFIG: Final = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
    "authentication": {"webhook": {"enabled": False}, "anonymous": {"enabled": True}},
    "authorization": {"mode": "AlwaysAllow"},
    "clusterDomain": "cluster.local",
    "clusterDNS": [ROUTER_IP],
    "syncFrequency": "20s",
    "volumePluginDir": "/run/volume-plugins",
    "evictionHard": {"memory.available": "1Mi"},
    "imageGCHighThresholdPercent": 100,
    "oomScoreAdj": 0,
    "failCgroupV1": False,
    "failSwapOn": False,
}
_NODE_SERVICES: Final = """containerd --config {run}/containerd.toml &
until ctr version; do sleep 1; done
for image in {lab}/images/*.tar; do
    marker=/var/lib/${{image##*/}}.imported
    [[ $marker -nt $image ]] || {{ ctr --namespace k8s.io images import "$image" && touch "$marker"; }}
done
kubelet --config {run}/kubelet.json --kubeconfig {run}/.kube/config --node-ip {address} --housekeeping-interval 30s &
"""


def start_kubernetes(lab: Lab) -> list[Machine]:
    """Start the cluster with one empty volume per machine, and return the machines."""
    run = lab.run_directory
    _start_control_plane(lab)
    (run / "cni").mkdir()
    (run / "cni/unused.conflist").write_text(json.dumps(_POD_NETWORK))
    (run / "containerd.toml").write_text(_CONTAINERD_CONFIG.format(run=run, lab=lab.directory))
    (run / "kubelet.json").write_text(json.dumps(_KUBELET_CONFIG))
    machines = []
    for number, address in NODE_IPS.items():
        services = _NODE_SERVICES.format(run=run, lab=lab.directory, address=address)
        machines.append(machine := Machine(lab, number, f"node{number}", address, services))
        for name in ("var/lib/kubelet", "var/lib/volume", "var/log"):
            shutil.rmtree(machine.disk / name, ignore_errors=True)
        (machine.disk / "var/lib/volume").mkdir(parents=True)
        lab.run("kubectl apply -f -", json.dumps(_describe_volume(machine.name)))
    with ThreadPoolExecutor() as threads:
        [*threads.map(Machine.boot, machines)]
    retry(lab.run, "kubectl wait --for=condition=Ready node/node1 node/node2")
    return machines


def _start_control_plane(lab: Lab) -> None:
    run, token = lab.run_directory, secrets.token_hex(16)
    (run / "tokens.csv").write_text(f"{token},admin,admin,system:masters\n")
    lab.run(f"""
        openssl req -x509 -newkey rsa:2048 -nodes -keyout api.key -out api.crt -subj /CN=api \\
            -addext subjectAltName=IP:{ROUTER_IP}
        kubectl config set-cluster lab --server https://{ROUTER_IP}:6443 --certificate-authority {run}/api.crt
        kubectl config set-credentials admin --token {token}
        kubectl config set-context lab --cluster lab --user admin
        kubectl config use-context lab
    """)
    lab.start("etcd", ["etcd", f"--data-dir={run}/etcd", "--unsafe-no-fsync"])
    api_server = f"""kube-apiserver --advertise-address={ROUTER_IP} --etcd-servers=http://127.0.0.1:2379
        --tls-cert-file={run}/api.crt --tls-private-key-file={run}/api.key --token-auth-file={run}/tokens.csv
        --service-account-issuer=https://{ROUTER_IP} --service-account-key-file={run}/api.key
        --service-account-signing-key-file={run}/api.key --service-cluster-ip-range=10.96.0.0/24
        --authorization-mode=RBAC --kubelet-preferred-address-types=InternalIP"""
    lab.start("api-server", api_server.split())
    retry(lab.run, "kubectl get --raw /readyz")
    options = [f"--kubeconfig={run}/.kube/config", "--leader-elect=false", "--secure-port=0"]
    controllers = "statefulset,disruption,endpointslice,persistentvolume-binder,nodelifecycle,serviceaccount,podgc"
    manager = ["kube-controller-manager", f"--controllers={controllers}", f"--flex-volume-plugin-dir={run}/plugins"]
    lab.start("controllers", [*manager, *options])
    lab.start("scheduler", ["kube-scheduler", *options])
    zones = f"cluster.local {{\nkubernetes {{\nkubeconfig {run}/.kube/config\n}}\n}}\n"
    (run / "Corefile").write_text(zones + ". {\ntemplate ANY ANY {\nrcode NXDOMAIN\n}\n}\n")
    lab.start("dns", ["coredns", "-conf", f"{run}/Corefile"])


def _describe_volume(machine_name: str) -> dict[str, object]:
    on_machine = {"key": "kubernetes.io/hostname", "operator": "In", "values": [machine_name]}
    spec = {
        "local": {"path": "/var/lib/volume"},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_machine]}]}},
        "capacity": {"storage": "2Gi"},
        "accessModes": ["ReadWriteOnce"],
    }
    return {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": machine_name}, "spec": spec}
