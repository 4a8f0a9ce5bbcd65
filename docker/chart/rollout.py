"""The rollout controller, which replaces an outdated pod only while that is safe.

Kubernetes' own rolling update has two flaws. With ``podManagementPolicy: Parallel``, it ignores
unready pods with lower ordinals, so it can break a majority. And it recreates every deleted pod
from the newest revision, even if that revision cannot start.

This controller therefore deletes the pods itself, and uses the update strategy only to select the
revision from which Kubernetes recreates them. It is ready once all pods are updated, which is what
``helm --wait`` waits for. It needs only the standard library, so it runs in any raftcache image.

All other pods must be ready, and ``/readyz?replicated=true`` must permit the stop. If one faulty
pod keeps it from doing so, that pod is replaced first, because the update may be its remedy.

A pod keeps the old image until the updated pods have passed their state checks. Pods with any other
image are replaced first, and regardless of these checks, so that they never block a rollback.
"""

import contextlib
import http.client
import http.server
import json
import os
import signal
import socket
import socketserver
import ssl
import sys
from collections.abc import Container
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

OLD_REVISION: Final = {"type": "RollingUpdate", "rollingUpdate": {"partition": 1_000_000}}
"""Recreates pods from ``currentRevision``, the last revision with which all pods were ready."""
NEW_REVISION: Final = {"type": "OnDelete", "rollingUpdate": None}
ACCOUNT: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount")
TLS_FILES: Final = Path("/etc/raftcache")
POLL_INTERVAL_S: Final = 1.0
TIMEOUT_S: Final = 5.0


def revision(pod: Any) -> str | None:
    return pod["metadata"]["labels"]["controller-revision-hash"] if pod else None


def name_of(pod: Any) -> str:
    return str(pod["metadata"]["name"]) if pod else ""


def image(pod: Any) -> str:
    return str(pod["spec"]["containers"][0]["image"])


def is_present(pod: Any) -> bool:
    return pod is not None and "deletionTimestamp" not in pod["metadata"]


def is_ready(pod: Any) -> bool:
    conditions = pod["status"].get("conditions", ()) if is_present(pod) else ()
    return any((x["type"], x["status"]) == ("Ready", "True") for x in conditions)


def plan(pods: list[Any], old: str, new: str, first: Container[str] = ()) -> tuple[Any, list[Any]]:
    """Return the update strategy and the pods to delete, preferably one named in ``first``.

    ``pods`` has None for a missing pod.
    """
    unready = [pod for pod in pods if not is_ready(pod)]
    if len(unready) > 1:
        # Replace only what a superseded release has left behind.
        return OLD_REVISION, [pod for pod in unready if revision(pod) not in (old, new)]
    outdated = [pod for pod in unready or pods if revision(pod) != new]
    outdated.sort(key=lambda pod: (name_of(pod) in first, revision(pod) != old))
    return NEW_REVISION if outdated else OLD_REVISION, outdated[-1:]


def readiness_error(pod: Any, condition: str, port: int) -> dict[str, Any]:
    """Return the error of ``/readyz``, which is empty on success. Raise ``OSError`` without one."""
    address = pod["status"]["podIP"], port
    probe = pod["spec"]["containers"][0]["readinessProbe"].get("httpGet", {})
    connection = http.client.HTTPConnection(*address, timeout=TIMEOUT_S)
    if probe.get("scheme") != "HTTP":
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE  # as for the probe
        if (TLS_FILES / "tls.crt").exists():
            context.load_cert_chain(TLS_FILES / "tls.crt", TLS_FILES / "tls.key")
        connection = http.client.HTTPSConnection(*address, timeout=TIMEOUT_S, context=context)
    with contextlib.closing(connection):
        connection.request("GET", f"/readyz?{condition}=true")
        response = connection.getresponse()
        return (
            {}
            if response.status == 200
            else {"detail": "a pod is not ready", **json.load(response)}
        )


def stop_verdict(pods: list[Any], port: int = 8000) -> tuple[set[str], str]:
    """Return the names of the ready ``pods`` of which one may be stopped, and any objection.

    All pods are queried, because an older release misses some faults. A pod that cannot be queried
    does not object, because an update may replace the certificates.
    """
    stoppable = {*map(name_of, pods)}
    objections = []
    answered = False
    for pod in pods:
        with contextlib.suppress(OSError, ValueError, http.client.HTTPException):
            error = readiness_error(pod, "replicated", port)
            answered = True
            # A cluster that is smaller than its replication factor must still be updated.
            if error and "members needed for full replication" not in error["detail"]:
                stoppable.intersection_update(error.get("stoppable", ()))
                objections.append(error["detail"])
    if not answered:
        objections.append("no pod could be queried")
    return stoppable, next(iter(objections), "")


def blocked_reason(pod: Any, pods: list[Any], old: str, new: str, port: int = 8000) -> str | None:
    """Return why ``pod``, which may be missing, must not get the revision ``new`` yet."""
    updated = next((each for each in pods if revision(each) == new), None)
    old_images = {image(each) for each in pods if revision(each) == old}
    if updated is None or old == new or (pod and image(pod) not in old_images):
        return None
    try:
        reason: str = readiness_error(updated, "compared", port).get("detail", "")
    except (OSError, ValueError) as error:
        if image(updated) in old_images:
            return None
        return f"the state check of {name_of(updated)} cannot be queried: {error}"
    # Any other reason may be due to ``pod`` itself, because two replicas need both for a quorum.
    compares = "computed different states" in reason or "have not been compared" in reason
    return reason if reason and (compares or is_ready(pod)) else None


def request(method: str, path: str, body: Any = None) -> Any:
    """Send a request to the Kubernetes API. Raise ``OSError`` if it is rejected."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(ACCOUNT / "ca.crt")
    host, port = (os.environ[f"KUBERNETES_SERVICE_{x}"] for x in ("HOST", "PORT"))
    headers = {
        "Authorization": f"Bearer {(ACCOUNT / 'token').read_text()}",
        "Content-Type": "application/merge-patch+json" if method == "PATCH" else "application/json",
    }
    connection = http.client.HTTPSConnection(host, int(port), timeout=TIMEOUT_S, context=context)
    try:
        connection.request(method, path, body and json.dumps(body), headers)
        response = connection.getresponse()
        if response.status >= 300:
            raise OSError(f"{method} {path}: {response.read().decode()}")
        return json.load(response)
    finally:
        connection.close()


class Controller:
    """Updates the pods of the StatefulSet ``name`` while that is annotated with ``release``."""

    def __init__(self, namespace: str, name: str, release: str, replication: str = "3") -> None:
        self._name = name
        self._release = release
        self._replication = int(replication)
        self._path = f"/apis/apps/v1/namespaces/{namespace}/statefulsets/{name}"
        self._pods_path = f"/api/v1/namespaces/{namespace}/pods"
        self._active = False

    def step(self) -> str | None:
        """Advance the rollout. Return its state, or None if it is complete."""
        nodes = request("GET", self._path)
        metadata = nodes["metadata"]
        spec = nodes["spec"]
        status = nodes["status"]
        if metadata["annotations"]["raftcache/release"] != self._release:
            self.stop()
            return "the StatefulSet belongs to another release"
        self._active = True
        if status.get("observedGeneration") != metadata["generation"]:
            return "waiting for the StatefulSet's status"
        selector = ",".join(map("=".join, spec["selector"]["matchLabels"].items()))
        listed = request("GET", f"{self._pods_path}?labelSelector={quote(selector)}")["items"]
        by_name = {name_of(pod): pod for pod in listed}
        names = [f"{self._name}-{number}" for number in range(spec["replicas"])]
        pods = [*map(by_name.get, names)]
        old, new = status["currentRevision"], status["updateRevision"]
        stoppable: set[str] = set()
        verdict = ""
        if all(map(is_ready, pods)) and {*map(revision, pods)} != {new}:
            stoppable, verdict = stop_verdict(pods)
        strategy, outdated = plan(pods, old, new, stoppable)
        reason = blocked_reason(outdated[0], pods, old, new) if strategy == NEW_REVISION else None
        if reason:
            strategy = OLD_REVISION
        if _partition(strategy) != _partition(spec["updateStrategy"]):
            request("PATCH", self._path, {"spec": {"updateStrategy": strategy}})
            return "waiting for the StatefulSet's status"
        if reason:
            return f"waiting, because {reason}"
        for pod in filter(is_present, outdated):
            name = name_of(pod)
            if is_ready(pod) and name not in stoppable:
                return f"waiting, because {verdict}; `raftcache status` has the details"
            preconditions = {"uid": pod["metadata"]["uid"]}
            request("DELETE", f"{self._pods_path}/{name}", {"preconditions": preconditions})
            if min(len(pods), self._replication) < 3:
                return f"replacing {name}; with fewer than 3 replicas, this interrupts service"
            return f"replacing {name}, although {verdict}" if verdict else f"replacing {name}"
        if {old, *map(revision, pods)} == {new}:
            return None
        unready = ", ".join(x for x in names if not is_ready(by_name.get(x)))
        return "waiting for " + (unready or "the StatefulSet's status")

    def stop(self) -> None:
        """Protect the old pods, because the next release's controller may never start."""
        if self._active:
            request("PATCH", self._path, {"spec": {"updateStrategy": OLD_REVISION}})
            self._active = False


def _partition(strategy: Any) -> int | None:
    rolling = strategy.get("rollingUpdate") or {}
    return None if strategy["type"] == "OnDelete" else rolling.get("partition", 0)


class ProbeServer(socketserver.TCPServer):
    """Listens on both IP families, if the pod has them. ``HTTPServer`` would wait for DNS."""

    allow_reuse_address = True
    address_family = socket.AF_INET6 if socket.has_dualstack_ipv6() else socket.AF_INET

    def server_bind(self) -> None:
        if self.address_family == socket.AF_INET6:
            self.socket.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        super().server_bind()


def main() -> None:
    controller = Controller(*sys.argv[1:])
    state: str | None = "starting"

    class Probe(http.server.BaseHTTPRequestHandler):
        timeout = POLL_INTERVAL_S

        def do_GET(self) -> None:
            self.send_response_only(503 if state else 200)
            self.end_headers()

    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    server = ProbeServer(("", 8000), Probe)
    server.timeout = POLL_INTERVAL_S
    try:
        while True:
            previous = state
            try:
                state = controller.step()
            except (OSError, http.client.HTTPException) as error:
                state = f"request to the Kubernetes API failed; retrying: {error}"
            if state != previous:
                print(state or "all pods are updated", flush=True)
            server.handle_request()
    finally:
        controller.stop()


if __name__ == "__main__":
    main()
