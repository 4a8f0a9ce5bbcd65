"""The configuration reference, from the settings schema."""

import re
from itertools import groupby
from typing import Final

from docs.generate.markdown import codes, join, prose, wrap
from docs.generate.missing import require
from raftcache.config.load import describe_expected
from raftcache.config.reference import SettingDoc, rows

_INTRODUCTION: Final = """
# Configuration

This page lists all settings of a node. To generate the configuration of a new cluster, use
[`raftcache init`](cli.md#raftcache-init).

## Sources and precedence

A node takes each setting from the first of these sources that defines it:

1. A flag of `raftcache serve`, such as `--max-memory 1gb`.
2. An environment variable, such as `RAFTCACHE_MAX_MEMORY=1gb`.
3. The TOML file specified by `--config FILE` or `RAFTCACHE_CONFIG`, with a key such as
   `max_memory = "1gb"`.
4. The default value.

Every flag and variable is named in this way, except that `secret` and `password` have no flags,
because command lines are visible to all local users. A setting without a default is unset.

The TOML file is UTF-8 text. In it, a relative path in `data_dir`, `audit_log` or a `*_file` setting
is resolved against the directory of that file. Any other path is resolved against the working
directory. The file also accepts the Redis aliases that are listed below.

If a value is invalid, two settings conflict, or the file has an unknown key, the node prints one
line per problem and exits with status 2. Unknown `RAFTCACHE_*` environment variables are ignored,
because container platforms define such variables automatically. To validate a configuration without
starting the node, use [`--check`](../operate/rolling-upgrades.md#check-a-configuration).

## Value syntax

| Type | Examples | Notes |
|---|---|---|
| Duration | `200ms`, `5s`, `10m`, `1.5h`, `1m30s`, `2d` | A number without a unit is in seconds. |
| Size | `64kb`, `256mb`, `1gb`, `512Mi` | `1kb` is 1,024 bytes. The default unit is bytes. |
| Boolean | `true`, `false` | The flags take no value: `--tls-only`, `--no-tls-only`. |
| Prefixes | `rate:,quota:`, or `["rate:", "quota:*"]` in TOML | A trailing `*` is optional. |

A duration that looks like milliseconds needs a unit, so `election_timeout = 500` is rejected. So is
a prefix that looks like several, such as `["rate:,quota:"]`. To use a prefix that contains a space,
write a TOML array.

In a flag or an environment variable, [`members`](#members) has this form:

```text
n1=10.0.0.1:7001/10.0.0.1:8001,n2=10.0.0.2:7001/10.0.0.2:8001,n3=10.0.0.3:7001/10.0.0.3:8001
```

## Example configuration file

```toml
node = "n1"
data_dir = "/var/lib/raftcache"
max_memory = "2gb"
secret = "replace with at least 16 random characters"
password = "replace with the client password"

[[members]]
id = "n1"
peer = "10.0.0.1:7001"
http = "10.0.0.1:8001"

[[members]]
id = "n2"
peer = "10.0.0.2:7001"
http = "10.0.0.2:8001"

[[members]]
id = "n3"
peer = "10.0.0.3:7001"
http = "10.0.0.3:8001"
```

A node that is not listed in `members` [joins the cluster](../operate/scaling.md). All nodes can
therefore share one file, if `node` and `address` are passed as flags or default to the host name.

!!! warning
    A file that contains a secret or a password should be readable only by the user that runs the
    node (`chmod 600 node.toml`). Otherwise, the node logs a warning at startup.

## Settings that must agree across nodes

- `cluster` and `secret` must be the same on all nodes.
- `members` and `replication` must be the same on all nodes when the cluster is bootstrapped.
- Cluster-wide settings, such as `policy`, `no_evict_prefixes` and a lower `max_memory`, take effect
  when a majority of the members has the new value. See
  [Change settings](../operate/rolling-upgrades.md#change-settings).

`max_memory` and `zone` may differ between nodes.
"""
_PLAIN_TYPES: Final = {"DURATION": "a duration", "SIZE": "a size"}


def render() -> str:
    blocks = [_INTRODUCTION]
    for section, settings in groupby(rows(), lambda row: row.section):
        blocks.append(f"## {section.removesuffix('s')} settings")
        blocks += map(_setting, settings)
    return join(*blocks)


def _default(row: SettingDoc) -> str:
    if row.default is None:
        return "none (required)"
    if " " in row.default:
        return prose(row.default)
    return f"`{row.default.strip('`')}`"


def _setting(row: SettingDoc) -> str:
    facts = {"Value": _accepted_values(row)}
    if row.default != "none":
        facts["Default"] = _default(row)
    description, _, alias = row.description.partition(" Redis alias in the configuration file: ")
    require(description, f"the setting {row.name} has no description", "Pass one to setting()")
    if alias:
        facts["Redis alias"] = f"`{alias.rstrip('.')}`"
    summary = " ".join(f"**{name}:** {text}." for name, text in facts.items())
    return join(f"### `{row.name}`", wrap(prose(description)), wrap(summary))


def _accepted_values(row: SettingDoc) -> str:
    if row.switch:
        return "`true` or `false`"
    expected = describe_expected((row.name,))
    if expected.startswith("one of "):
        return "one of " + codes(expected.removeprefix("one of ").split(", "))
    if row.metavar in _PLAIN_TYPES:  # the page explains the syntax, so keep only the bounds
        bounds = expected.rpartition(", ")[2]
        bounds = re.sub(r"at least 0(ms|b)( and )?", "", bounds)
        has_bounds = bounds.startswith(("at ", "more ", "less "))
        return _PLAIN_TYPES[row.metavar] + f", {bounds}" * has_bounds
    return prose(expected)
