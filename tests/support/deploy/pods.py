"""Emulation of the pods of a rendered chart as local processes.

Each process gets the host name, ports, environment and files that Kubernetes and the image would
provide. It runs in its own network namespace with a read-only root file system. Requires root.
"""

import base64
import contextlib
import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from raftcache.common.units import parse_size
from tests.support.deploy.image import image_environment
from tests.support.deploy.namespaces import NamespaceNetwork, network
from tests.support.paths import ROOT
from tests.support.programs import program
from tests.support.waiting import WAIT_TIMEOUT_S

Objects = dict[tuple[str, str], Any]
"""Kubernetes objects by kind and name."""
_MAX_PODS = 5


def only(objects: Objects, kind: str) -> Any:
    """Return the only object of the given kind."""
    (found,) = (each for key, each in objects.items() if key[0] == kind)
    return found


class Pods:
    """Runner for the pods defined by ``objects``. Replace ``objects`` to emulate an upgrade."""

    def __init__(self, objects: Objects, directory: Path, namespaces: NamespaceNetwork) -> None:
        self.objects = objects
        self.directory = directory
        self._namespaces = namespaces
        self.running: dict[int, subprocess.Popen[bytes]] = {}
        nodes = only(objects, "StatefulSet")
        self.name = nodes["metadata"]["name"]
        namespace = nodes["metadata"]["namespace"]
        domain = f"{nodes['spec']['serviceName']}.{namespace}.svc.cluster.local"
        hosts = [f"10.0.0.{x + 1} {self.name}-{x}.{domain}" for x in range(_MAX_PODS)]
        hosts += [f"10.0.0.2 {self.name}.{namespace}.svc.cluster.local {self.name}.{namespace}"]
        (directory / "hosts").write_text("\n".join(["127.0.0.1 localhost", *hosts, ""]))
        (directory / "bin").mkdir()
        command = directory / "bin" / "raftcache"
        command.write_text(f'#!/bin/sh\nexec {shlex.quote(sys.executable)} -m raftcache "$@"\n')
        command.chmod(0o755)

    @property
    def template(self) -> Any:
        return only(self.objects, "StatefulSet")["spec"]["template"]

    def start(self, *numbers: int) -> None:
        for number in numbers:
            command = self._command(self.template, f"{self.name}-{number}", number + 1)
            self.running[number] = subprocess.Popen([*command, "raftcache", "serve"])

    def exec(self, number: int, *command: str) -> subprocess.CompletedProcess[str]:
        """Run a command in a pod, like ``kubectl exec``."""
        return _run([*self._command(self.template, f"{self.name}-{number}", number + 1), *command])

    def job(self, template: Any) -> subprocess.CompletedProcess[str]:
        """Run the pod of a job to completion."""
        (container,) = template["spec"]["containers"]
        return _run([*self._command(template, "job", _MAX_PODS + 1), *container["command"]])

    def kill(self, *numbers: int) -> None:
        for number in numbers:
            process = self.running.pop(number)
            process.kill()
            process.wait()

    def _command(self, template: Any, pod: str, namespace_number: int) -> list[str]:
        (container,) = template["spec"]["containers"]
        command = [
            *self._namespaces.command_prefix(namespace_number),
            program("bwrap", "bubblewrap"),
            "--die-with-parent",
        ]
        command += ["--unshare-uts", "--hostname", pod, "--dev", "/dev", "--cap-drop", "ALL"]
        for path in Path("/").iterdir():
            if path.name not in ("etc", "dev", "data", "backups") and path.is_dir():
                command += ["--ro-bind", str(path), str(path)]
        command += ["--ro-bind", str(self.directory / "hosts"), "/etc/hosts"]
        for mount in container["volumeMounts"]:
            bind_flag = "--ro-bind" if mount.get("readOnly") else "--bind"
            volume = self._volume(template, pod, mount["name"])
            command += [bind_flag, str(volume), mount["mountPath"]]
        command += ["--remount-ro", "/", "--chdir", "/", "--clearenv"]
        for name, value in self._variables(container, pod).items():
            command += ["--setenv", name, value]
        return command

    def _variables(self, container: Any, pod: str) -> dict[str, str]:
        found = image_environment()
        found |= {"PATH": f"{self.directory}/bin:{os.defpath}", "PYTHONPATH": str(ROOT)}
        for each in container["env"]:
            if "resourceFieldRef" in each.get("valueFrom", {}):
                kind, resource = each["valueFrom"]["resourceFieldRef"]["resource"].split(".")
                found[each["name"]] = str(parse_size(container["resources"][kind][resource] + "B"))
            elif "valueFrom" in each:
                field = each["valueFrom"]["fieldRef"]["fieldPath"]
                # labels are not emulated
                found[each["name"]] = {"metadata.name": pod, "spec.nodeName": "host"}.get(field, "")
            else:
                found[each["name"]] = re.sub(r"\$\((\w+)\)", lambda x: found[x[1]], each["value"])
        return found

    def _volume(self, template: Any, pod: str, name: str) -> Path:
        path = self.directory / pod / name
        path.mkdir(parents=True, exist_ok=True)
        volume = next((each for each in template["spec"]["volumes"] if each["name"] == name), {})
        for source in volume.get("projected", {}).get("sources", ()):
            if "downwardAPI" in source:
                (item,) = source["downwardAPI"]["items"]
                annotation = item["fieldRef"]["fieldPath"].split("'")[1]
                files = {item["path"]: template["metadata"]["annotations"][annotation].encode()}
            else:
                data = self.objects["Secret", source["secret"]["name"]]["data"]
                items = source["secret"]["items"]
                files = {x["path"]: base64.b64decode(data[x["key"]]) for x in items}
            for file, content in files.items():
                new = path / ".new"
                new.write_bytes(content)
                new.chmod(volume["projected"]["defaultMode"])
                new.replace(path / file)
        return path


def _run(command: Sequence[str]) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        command, capture_output=True, text=True, timeout=2 * WAIT_TIMEOUT_S, check=False
    )


@contextlib.contextmanager
def emulated_pods(objects: Objects, directory: Path) -> Iterator[Pods]:
    """Yield a ``Pods`` runner with no pods started, and kill all pods on exit."""
    with network(_MAX_PODS + 1) as namespaces:
        if _run([program("bwrap", "bubblewrap"), "--ro-bind", "/", "/", "true"]).returncode:
            pytest.skip("bwrap cannot run on this host")
        pods = Pods(objects, directory, namespaces)
        try:
            yield pods
        finally:
            pods.kill(*pods.running)
