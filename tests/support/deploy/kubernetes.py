"""A real single-node Kubernetes cluster, built from conda-forge binaries and Debian's containerd.

The cluster runs in its own network, mount and PID namespaces, so it leaves the host unchanged and
stops with its init process. Services, RBAC and DNS caching work as with kubeadm. Requires root.
"""

import contextlib
import json
import os
import secrets
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.paths import ROOT
from tests.support.programs import from_conda_forge, program
from tests.support.waiting import wait_until

PAUSE = "docker.io/library/pause:latest"
"""The sandbox image that holds a pod's namespaces."""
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
# Mask the sysctls that the kubelet would otherwise change on the host.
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
    --kubelet-preferred-address-types InternalIP --authorization-mode RBAC \\
    --service-account-issuer https://localhost --service-cluster-ip-range 10.3.0.0/24 2>api.log &
timeout 180 sh -c "until kubectl get --raw /readyz; do sleep 1; done" >/dev/null 2>&1
ctr --namespace k8s.io images import images.tar
flags="--kubeconfig $KUBECONFIG --leader-elect=false --secure-port 0"
kube-controller-manager $flags --root-ca-file /run/api/apiserver.crt 2>controller-manager.log &
kube-scheduler $flags 2>scheduler.log &
kubelet --kubeconfig $KUBECONFIG --config kubelet.json --hostname-override machine \\
    --node-ip 10.1.0.1 2>kubelet.log &
kube-proxy --kubeconfig $KUBECONFIG --hostname-override machine --conntrack-max-per-core 0 \\
    --oom-score-adj 0 --cluster-cidr 10.2.0.0/24 2>proxy.log &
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
        ttl 30
    }}
    cache 30
}}
"""


class Kubernetes:
    """Handle to the cluster that runs in the namespaces of process ``pid``."""

    def __init__(self, pid: int, environment: dict[str, str], volumes: str) -> None:
        self._pid = pid
        self._volumes = volumes
        self._environment = environment

    def start(self, *command: str) -> subprocess.Popen[bytes]:
        """Start a program in the cluster's network namespace. It dies with this process."""
        prefix = ["nsenter", f"--target={self._pid}", "--net", "setpriv", "--pdeathsig", "KILL"]
        return subprocess.Popen([*prefix, *command], cwd=ROOT, env=self._environment)

    def run(self, line: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        """Run a shell command in the cluster's network namespace, from the repository root."""
        return subprocess.run(
            ["nsenter", f"--target={self._pid}", "--net", "sh", "-c", line],
            cwd=ROOT,
            env=self._environment,
            input=stdin,
            capture_output=True,
            text=True,
            timeout=600,
            check=False,
        )

    def output(self, line: str, stdin: str = "") -> str:
        """Run a shell command, require success and return its standard output."""
        result = self.run(line, stdin)
        assert result.returncode == 0, f"{line}\n{result.stdout}{result.stderr}"
        return result.stdout

    def get(self, what: str) -> Any:
        """Return the result of ``kubectl get``."""
        return json.loads(self.output(f"kubectl get {what} --output json"))

    def add_volumes(self, count: int) -> None:
        """Create ``count`` local persistent volumes in a default class that allows expansion."""
        default = {"storageclass.kubernetes.io/is-default-class": "true"}
        storage_class = {
            "apiVersion": "storage.k8s.io/v1",
            "kind": "StorageClass",
            "metadata": {"name": "local", "annotations": default},
            "provisioner": "kubernetes.io/no-provisioner",
            "allowVolumeExpansion": True,
        }
        self.output("kubectl apply -f -", json.dumps(storage_class))
        for _ in range(count):
            name = f"volume-{secrets.token_hex(4)}"
            os.mkdir(path := f"{self._volumes}/{name}")
            node_selector = {"key": "kubernetes.io/os", "operator": "Exists"}
            spec = {
                "storageClassName": "local",
                "capacity": {"storage": "4Gi"},
                "accessModes": ["ReadWriteOnce"],
                "local": {"path": path},
                "nodeAffinity": {
                    "required": {"nodeSelectorTerms": [{"matchExpressions": [node_selector]}]}
                },
            }
            volume = {"kind": "PersistentVolume", "metadata": {"name": name}, "spec": spec}
            self.output("kubectl create -f -", json.dumps({"apiVersion": "v1"} | volume))


def _config_files(directory: Path) -> dict[str, Any]:
    """Return the configuration of all components by file name."""
    token = secrets.token_hex()
    server = "https://127.0.0.1:6443"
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
    """Start the cluster and yield it once its node is ready.

    ``directory`` must contain ``images.tar``, which must include the ``PAUSE`` image. Component
    logs are written to the same directory.
    """
    if os.geteuid() != 0:
        pytest.skip("starting Kubernetes requires root")
    program("containerd", "containerd")
    program("iptables", "iptables")
    paths = [os.path.dirname(from_conda_forge(*each)) for each in _PROGRAMS.items()]
    environment = {"PATH": os.pathsep.join([os.environ["PATH"], *paths]), "HOME": str(directory)}
    environment["KUBECONFIG"] = str(directory / "kubeconfig")
    (directory / "cni").mkdir(exist_ok=True)
    for name, content in _config_files(directory).items():
        (directory / name).write_text(content if isinstance(content, str) else json.dumps(content))
    isolation_prefix = [
        "setpriv",
        "--pdeathsig",
        "KILL",
        "unshare",
        "--net",
        "--uts",
        "--pid",
        "--mount-proc",
    ]
    command = [*isolation_prefix, "--kill-child", "sh", "-c", _START]
    with (
        tempfile.TemporaryDirectory(dir="/var/tmp") as volumes,  # a tmpfs would count as memory
        subprocess.Popen(command, cwd=directory, env=environment) as init_process,
    ):
        try:
            running = Kubernetes(init_process.pid, environment, volumes)
            while not (directory / "started").exists():
                assert init_process.poll() is None, (
                    f"Kubernetes failed to start; see the logs in {directory}"
                )
                time.sleep(0.2)
            ready = "kubectl wait node/machine --for condition=Ready && kubectl get sa default"
            wait_until(lambda: running.run(ready).returncode == 0, "the Kubernetes node is ready")
            yield running
        finally:
            init_process.kill()
