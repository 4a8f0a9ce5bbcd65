"""The verdict of ``status``: the problems that the members report, and those that only it sees."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from raftcache.tools import http_client

ClusterView = Mapping[str, Any]
"""A node's response to ``GET /v1/cluster``."""
Views = Mapping[str, ClusterView | None]
"""The view of each member, or None if it could not be queried."""
Problem = Mapping[str, Any]
"""An item of a view's ``problems``."""


def problems_of(
    queried: ClusterView, nodes: Views, errors: Mapping[str, Exception]
) -> list[Problem]:
    """Merge the problems of all views. ``errors`` holds the error for each missing view.

    A relayed problem can be seconds old, so it counts only if its reporter has no view.
    """
    views = {queried["node"]: queried, **nodes}
    merged: list[Problem] = []
    for name, view in views.items():
        if view is None:
            continue
        listed = {(each["code"], each["node"]) for each in merged}
        for problem in _listed_in(name, view):
            is_current = problem["reporter"] == name or views.get(problem["reporter"]) is None
            if is_current and (problem["code"], problem["node"]) not in listed:
                merged.append(problem)
    for name, error in errors.items():
        message = f"{name} cannot be queried: {error}"
        problem = _problem("query-failed", name, message, "Check the node and its HTTP address")
        merged.append(problem | {"unhealthy": not _is_excused(queried, name, error)})
    return sorted(merged, key=lambda each: (each["severity"] != "critical", not each["unhealthy"]))


def is_healthy(problems: Sequence[Problem]) -> bool:
    return not any(each["unhealthy"] for each in problems)


def is_safe_to_stop(problems: Sequence[Problem]) -> bool:
    """Return whether no fault makes a stop unsafe. A small cluster has a notice instead."""
    return not any(each["unhealthy"] and each["unsafe_to_stop"] for each in problems)


def awaits_rollback(nodes: Views, problems: Sequence[Problem]) -> bool:
    """Return whether releases differ, and it is safe to restart a node."""
    views = nodes.values()
    differ = all(view and view.get("differing_releases") and view.get("ready") for view in views)
    return differ and is_safe_to_stop(problems)


def _problem(code: str, node: str, message: str, remedy: str) -> dict[str, Any]:
    return {
        "code": code,
        "severity": "warning",
        "node": node,
        "groups": [],
        "message": message,
        "remedy": remedy,
        "unhealthy": True,
        "unsafe_to_stop": False,
        "reporter": node,
    }


def _is_excused(queried: ClusterView, name: str, error: Exception) -> bool:
    """Return whether a rotation of credentials explains ``error``.

    The problems of that member are then taken from ``queried``.
    """
    is_rejected = isinstance(error, http_client.TlsHandshakeError | PermissionError)
    return (is_rejected and "problems" in queried) and any(
        each["kind"] in ("reload", "authentication") and each["node"] in (name, queried["node"])
        for each in queried.get("warnings", ())
    )


def _listed_in(name: str, view: ClusterView) -> list[Problem]:
    """Return the problems in a view. A field that is missing counts against the cluster."""
    if view.get("problems") is not None:
        unknown = _problem("unknown", name, f"{name} reports a problem", "See its log")
        return [unknown | {"unsafe_to_stop": True} | each for each in view["problems"]]
    remedy = "See its log, and resolve that before you continue the upgrade"
    found: list[Problem] = []
    try:
        for warning in view.get("warnings", ()):
            message = f"{warning['node']}: {warning['message']}"
            problem = _problem(
                "credentials", warning["node"], message, "Correct the file or setting"
            )
            found.append(problem | {"unhealthy": False})
        for field, value, is_unsafe in _older_faults(view):
            if value:
                detail = "" if value is True else f": {value}"
                problem = _problem("older-release", name, f"{name} reports {field}{detail}", remedy)
                found.append(problem | {"unsafe_to_stop": is_unsafe})
    except KeyError as error:
        problem = _problem("older-release", name, f"{name} does not report {error}", remedy)
        found.append(problem | {"unsafe_to_stop": True})
    return found


def _older_faults(view: ClusterView) -> Iterator[tuple[str, object, bool]]:
    """Yield the guards of a release without ``problems``, and whether they concern stops."""
    yield "that it is not ready", view["not_ready_reason"] or not view["ready"], True
    yield "under-replicated groups", view["under_replicated"], True
    yield "a full disk", not all(group["disk_writable"] for group in view["groups"]), True
    causes = {member["degraded"] for member in view["members"]} - {None, "starved of CPU"}
    yield "a degraded member", ", ".join(sorted(causes)), True
    yield "a diverged group", any(group["state_conflict"] for group in view["groups"]), False
    yield "a memory alarm", view["memory"]["alarm"], False
    for field in "conflict", "lost_group_reason", "rebalance_blocked_reason", "differing_releases":
        yield field, view[field], False
