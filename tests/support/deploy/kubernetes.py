"""A real Kubernetes of one machine, from conda-forge's programs and Debian's containerd.

It has namespaces of its own for network, mounts and processes, so that it changes nothing of this
machine and ends with its first process. There is no kube-proxy: pods are reached by their names.
Needs root.
"""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.paths import ROOT
from tests.support.programs import from_conda_forge, program
from tests.support.waiting import until

PAUSE = "docker.io/library/pause:latest"
"""The image that holds a pod's namespaces."""
_PROGRAMS = {
    "etcd": "etcd",
    "kube-apiserver": "kubernetes-server",
    "kubelet": "kubernetes-node",
    "kubectl": "kubernetes-client",
    "coredns": "coredns",
    "helm": "kubernetes-helm",
}
_START = """
set -e
mount --make-rshared /
for each in /run /var/lib /var/log; do mount -t tmpfs none $each; done
# The kubelet would set these for the whole machine.
for each in vm/overcommit_memory vm/panic_on_oom kernel/panic kernel/panic_on_oops \\
    kernel/keys/root_maxkeys kernel/keys/root_maxbytes; do
    echo 0 >/run/${each##*/}; mount --bind /run/${each##*/} /proc/sys/$each
done
ip link set lo up
ip link add machine up type bridge
ip address add 10.1.0.1/24 dev machine
ip route add default dev machine
openssl genrsa -out accounts.key 2048
containerd --config containerd.toml 2>containerd.log &
etcd --data-dir /var/lib/etcd 2>etcd.log &
kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir /run/api --token-auth-file tokens \\
    --service-account-key-file accounts.key --service-account-signing-key-file accounts.key \\
    --kubelet-preferred-address-types InternalIP \\
    --service-account-issuer https://localhost --service-cluster-ip-range 10.3.0.0/24 2>api.log &
timeout 180 sh -c "until kubectl get --raw /readyz; do sleep 1; done" >/dev/null 2>&1
ctr --namespace k8s.io images import images.tar
for each in kube-controller-manager kube-scheduler; do
    $each --kubeconfig $KUBECONFIG --leader-elect=false --secure-port 0 2>$each.log &
done
kubelet --kubeconfig $KUBECONFIG --config kubelet.json --hostname-override machine \\
    --node-ip 10.1.0.1 2>kubelet.log &
coredns -conf Corefile >coredns.log 2>&1 &
touch started
wait
"""
_CONTAINERD = """
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{pause}"
restrict_oom_score_adj = true
disable_apparmor = true
disable_hugetlb_controller = true
cni = {{ bin_dir = "{plugins}", conf_dir = "{directory}/cni" }}
"""
_COREDNS = """
. {{
    kubernetes cluster.local {{
        kubeconfig {directory}/kubeconfig a
    }}
}}
"""


class Kubernetes:
    """The cluster in the namespaces of the process ``pid``."""

    def __init__(self, pid: int, environment: dict[str, str]) -> None:
        self._pid, self._environment = pid, environment

    def run(self, line: str, given: str = "") -> subprocess.CompletedProcess[str]:
        """Run a line of shell there, in the checkout."""
        return subprocess.run(
            ["nsenter", f"--target={self._pid}", "--net", "sh", "-c", line],
            cwd=ROOT,
            env=self._environment,
            input=given,
            capture_output=True,
            text=True,
            timeout=600,
            check=False,
        )

    def output(self, line: str, given: str = "") -> str:
        """What a line prints; it has to succeed."""
        done = self.run(line, given)
        assert done.returncode == 0, f"{line}\n{done.stdout}{done.stderr}"
        return done.stdout

    def add_volumes(self, count: int) -> None:
        """Volumes for claims to get."""
        for number in range(count):
            path = f"/var/lib/volume-{number}"
            self.output(f"nsenter --target={self._pid} --mount mkdir {path}")
            machine = {"key": "kubernetes.io/os", "operator": "Exists"}
            spec = {
                "capacity": {"storage": "2Gi"},
                "accessModes": ["ReadWriteOnce"],
                "local": {"path": path},
                "nodeAffinity": {
                    "required": {"nodeSelectorTerms": [{"matchExpressions": [machine]}]}
                },
            }
            volume = {"kind": "PersistentVolume", "metadata": {"name": f"v{number}"}, "spec": spec}
            self.output("kubectl create -f -", json.dumps({"apiVersion": "v1"} | volume))


def _files(directory: Path) -> dict[str, Any]:
    """The settings of all programs, by the name of their file."""
    token, server = secrets.token_hex(), "https://127.0.0.1:6443"
    plugins = Path("/usr/lib/cni")
    program(str(plugins / "bridge"), "containernetworking-plugins")
    bridge = {"type": "bridge", "isDefaultGateway": True}
    bridge["ipam"] = {"type": "host-local", "subnet": "10.2.0.0/24"}
    return {
        "tokens": f"{token},admin,admin,system:masters\n",
        "kubeconfig": {
            "current-context": "a",
            "contexts": [{"name": "a", "context": {"cluster": "a", "user": "a"}}],
            "clusters": [
                {"name": "a", "cluster": {"server": server, "insecure-skip-tls-verify": True}}
            ],
            "users": [{"name": "a", "user": {"token": token}}],
        },
        "kubelet.json": {
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
            "authorization": {"mode": "AlwaysAllow"},
            "clusterDNS": ["10.1.0.1"],
            "clusterDomain": "cluster.local",
            "resolvConf": "",
            "cgroupsPerQOS": False,
            "enforceNodeAllocatable": [],
            "failSwapOn": False,
            "failCgroupV1": False,
            "makeIPTablesUtilChains": False,
            "evictionHard": {"nodefs.available": "0%"},
        },
        "containerd.toml": _CONTAINERD.format(pause=PAUSE, plugins=plugins, directory=directory),
        "cni/pods.conflist": {"cniVersion": "0.4.0", "name": "pods", "plugins": [bridge]},
        "Corefile": _COREDNS.format(directory=directory),
    }


@contextlib.contextmanager
def kubernetes(directory: Path) -> Iterator[Kubernetes]:
    """``directory`` has ``images.tar`` with ``PAUSE`` among them, and gets the logs."""
    if os.geteuid() != 0:
        pytest.skip("only root can start Kubernetes")
    program("containerd", "containerd")
    paths = [os.path.dirname(from_conda_forge(*each)) for each in _PROGRAMS.items()]
    environment = {"PATH": os.pathsep.join([os.environ["PATH"], *paths]), "HOME": str(directory)}
    environment["KUBECONFIG"] = str(directory / "kubeconfig")
    (directory / "cni").mkdir(exist_ok=True)
    for name, content in _files(directory).items():
        (directory / name).write_text(content if isinstance(content, str) else json.dumps(content))
    alone = ["setpriv", "--pdeathsig", "KILL", "unshare", "--net", "--uts", "--pid", "--mount-proc"]
    command = [*alone, "--kill-child", "sh", "-c", _START]
    with subprocess.Popen(command, cwd=directory, env=environment) as first:
        try:
            running = Kubernetes(first.pid, environment)
            while not (directory / "started").exists():
                assert first.poll() is None, f"see the logs in {directory}"
                time.sleep(0.2)
            ready = "kubectl wait node/machine --for condition=Ready && kubectl get sa default"
            until(lambda: running.run(ready).returncode == 0, "the machine is ready")
            yield running
        finally:
            first.kill()
