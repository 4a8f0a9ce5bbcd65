"""Helpers that run and query a Prometheus server with the shipped configuration and dashboard."""

import contextlib
import json
import re
import signal
import subprocess
import urllib.parse
import urllib.request
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import yaml

from raftcache.testing.ports import free_ports
from tests.support.paths import ROOT
from tests.support.programs import program
from tests.support.waiting import wait_until

DOCKER = ROOT / "docker"
PROMETHEUS = DOCKER / "prometheus"
GRAFANA = DOCKER / "grafana"
DASHBOARD = json.loads((GRAFANA / "dashboards" / "raftcache.json").read_text())
NODES = ("n1", "n2", "n3")
# Values for Grafana's variables. Grafana sets the rate interval to at least four scrape intervals.
_VARIABLES = {"$__rate_interval": "10s", "$instance": ".*", "$namespace": ".*", "$service": ".*"}


@contextlib.contextmanager
def prometheus(
    urls: Mapping[str, str], directory: Path, *, ca: str | None = None, hurried: bool = False
) -> Iterator[str]:
    """Start Prometheus for the nodes at ``urls``, and yield its base URL.

    The configuration is that of the monitoring profile, except for the scrape targets and
    intervals. With ``hurried``, the durations in the rules are shortened.
    """
    binary = program("prometheus", "prometheus")
    config = yaml.safe_load((PROMETHEUS / "prometheus.yml").read_text())
    config["global"] = {"scrape_interval": "1s", "evaluation_interval": "1s"}
    rules = (PROMETHEUS / "rules.yml").read_text()
    if hurried:
        rules = re.sub(r"(?<=for: )(\d+)([sm])|(?<=\[)(\d+)(m)", _shorten, rules)
    (directory / "rules.yml").write_text(rules)
    (job,) = config["scrape_configs"]
    if ca is not None:
        job |= {"scheme": "https", "tls_config": {"ca_file": ca}}
    del job["relabel_configs"], job["dns_sd_configs"]
    (directory / "password").touch()
    job["basic_auth"]["password_file"] = str(directory / "password")
    job["static_configs"] = [
        {"targets": [urllib.parse.urlsplit(url).netloc], "labels": {"instance": node}}
        for node, url in urls.items()
    ]
    (directory / "prometheus.yml").write_text(yaml.safe_dump(config))
    (port,) = free_ports(1)
    command = [
        binary,
        f"--config.file={directory}/prometheus.yml",
        f"--storage.tsdb.path={directory}/data",
        f"--web.listen-address=127.0.0.1:{port}",
    ]
    with (directory / "log").open("wb") as log:
        process = subprocess.Popen(command, cwd=directory, stdout=log, stderr=log)
    try:
        url = f"http://127.0.0.1:{port}"
        wait_until(lambda: process.poll() is not None or is_ready(url), "Prometheus is ready")
        assert process.poll() is None, (directory / "log").read_text()
        yield url
    finally:
        process.send_signal(signal.SIGKILL)
        process.wait()


def _shorten(match: re.Match[str]) -> str:
    """Return a tenth of a duration, and at most 18 s."""
    number, unit = filter(None, match.groups())
    seconds = int(number) * (60 if unit == "m" else 1)
    return f"{min(18, seconds // 10)}s"


def is_ready(url: str) -> bool:
    try:
        with urllib.request.urlopen(f"{url}/-/ready", timeout=5):
            return True
    except OSError:
        return False


def call_api(url: str, endpoint: str, **parameters: str) -> Any:
    """Call a Prometheus API endpoint and return the ``data`` field of the response."""
    with urllib.request.urlopen(
        f"{url}/api/v1/{endpoint}?{urllib.parse.urlencode(parameters)}", timeout=10
    ) as response:
        return json.loads(response.read())["data"]


def expand_variables(expression: str) -> str:
    """Substitute values for the Grafana variables in a PromQL expression."""
    for name, value in _VARIABLES.items():
        expression = expression.replace(name, value)
    assert "$" not in expression
    return expression
