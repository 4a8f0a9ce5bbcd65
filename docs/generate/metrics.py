"""The metrics reference, from the collector and the Prometheus rules."""

import re
from typing import Any, Final

import msgspec
import yaml
from prometheus_client.core import Metric

from docs.generate import ROOT
from docs.generate.markdown import Row, codes, join, prose, table
from docs.generate.missing import require
from raftcache.cluster.status_schema import ClusterStatus, GroupStatus
from raftcache.server.metrics import Metrics

_INTRODUCTION: Final = """
# Metrics

Each node exports these metrics in the Prometheus text format at `GET /metrics` on its HTTP port.
Most describe that node only, so scrape every node.
[Monitoring and alerts](../operate/monitoring.md) explains how to set up Prometheus and Grafana.

A histogram has the usual `_bucket`, `_sum` and `_count` series. Latency buckets range from 100 µs
to 5 s. Nodes also export the standard `process_*` and `python_info` metrics of the Prometheus
client library. Every `raftcache_group_*` metric has the label `group`.
"""
_SECTIONS: Final = {
    "Node and cluster": "node|ready|problems|member|cluster|disk|log_",
    "Requests": "request|failed|recache|resp|waiting",
    "Watches": "watch",
    "Near cache": "near",
    "Memory": "memory",
    "Raft groups": "group",
    "Cross-group transactions": "sequencer",
    "Security": "auth|logins|administrative|acl",
}
"""The metrics of each section, as a pattern for the start of the name after ``raftcache_``."""
_ALERTS: Final = """
## Alert rules

`docker/chart/rules.yml` defines these alerts and their thresholds. See
[Monitoring and alerts](../operate/monitoring.md#alerts) for how to respond to them.
"""
_SUFFIXES: Final = {"counter": "_total", "info": "_info"}


def render() -> str:
    rows: dict[str, list[tuple[str, str, str]]] = {section: [] for section in _SECTIONS}
    for family in _families():
        matching = [x for x in rows if re.match(f"raftcache_({_SECTIONS[x]})", family.name)]
        require(
            len(matching) == 1,
            f"the metric {family.name} is in {len(matching)} sections",
            "Make exactly one pattern of _SECTIONS in docs/generate/metrics.py match it",
        )
        rows[matching[0]].append(_row(family))
    (group,) = yaml.safe_load((ROOT / "docker/chart/rules.yml").read_text())["groups"]
    return join(
        _INTRODUCTION,
        *(join(f"## {x}", table(("Metric", "Type", "Description"), rows[x])) for x in rows),
        _ALERTS,
        table(("Alert", "Severity", "Fires", "Summary"), map(_alert, group["rules"])),
    )


def _families() -> list[Metric]:
    """Collect the metrics of a node that has one replica."""
    zeros: list[Any] = [0] * len(msgspec.structs.fields(GroupStatus))
    status = ClusterStatus("", "", "", True, None, (), (GroupStatus(*zeros),), ())
    return list(Metrics(lambda: status, {}).collect())


def _row(family: Metric) -> tuple[str, str, str]:
    require(
        family.documentation,
        f"the metric {family.name} has no description",
        "Add one in raftcache/server/metrics.py",
    )
    # A family without samples has its labels only in a private attribute.
    labels = [*vars(family)["_labelnames"], *(x for each in family.samples for x in each.labels)]
    implied = {"le", "group"} if family.name.startswith("raftcache_group_") else {"le"}
    text = prose(family.documentation).removeprefix("Total number of ")  # as in every counter
    text = text[0].upper() + text[1:]
    if labels := [label for label in dict.fromkeys(labels) if label not in implied]:
        text += f" Label{'s' * (len(labels) > 1)}: {codes(labels)}."
    name = family.name + _SUFFIXES.get(family.type, "")
    return f"`{name}`", "gauge" if family.type == "info" else family.type, text


def _alert(rule: dict[str, Any]) -> Row:
    text = rule["annotations"]["summary"]
    text = re.sub(r"{{ with \$labels\.(\w+) }}(.*?){{ \. }}{{ end }}", r"\2{{ $\1 }}", text)
    text = re.sub(r"{{ \$(?:labels\.)?(\w+)[^}]*}}", lambda x: f"`{x[1].upper()}`", text)
    fires = f"After {rule['for']}" if "for" in rule else "Immediately"
    return f"`{rule['alert']}`", rule["labels"]["severity"], fires, prose(text)
