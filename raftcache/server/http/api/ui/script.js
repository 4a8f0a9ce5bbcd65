"use strict";
// Text from the cluster is inserted with textContent, never as markup.
// Elements are created once and then updated in place, which preserves the keyboard focus.

const byId = id => document.getElementById(id);
const create = (tag, attributes = {}, ...children) => {
  const element = Object.assign(document.createElement(tag), attributes);
  element.append(...children);
  return element;
};
const setText = (element, text) => {
  if (element.textContent !== String(text)) element.textContent = text;
};
const formatInteger = number => Math.round(number).toLocaleString("en");
const formatBytes = bytes => {
  let unit = 0;
  for (; bytes >= 1024 && unit < 4; unit++) bytes /= 1024;
  return bytes.toFixed(unit && bytes < 100 ? 1 : 0) + " " + ["B", "KB", "MB", "GB", "TB"][unit];
};
const formatUsage = (bytes, total) => {
  const [number, unit] = formatBytes(total).split(" ");
  const used = total ? number * bytes / total : 0;
  const text = `${used.toFixed(used < 100 ? 1 : 0)} of ${Number(number)} ${unit}`;
  return text.replaceAll(" ", "\u00a0");  // prevent line breaks
};
const formatLatency = ms => ms === null ? "–"
  : ms < 1000 ? Number(ms.toPrecision(2)) + " ms" : (ms / 1000).toFixed(1) + " s";
const formatDuration = s => {
  const [unit, name] = s < 120 ? [1, "s"] : s < 7200 ? [60, "min"] : s < 172800 ? [3600, "h"]
    : [86400, "days"];
  return `${formatInteger(Math.floor(s / unit))} ${name}`;
};
const pluralize = (number, noun) => `${formatInteger(number)} ${noun}${number === 1 ? "" : "s"}`;
const formatList = names => names.length < 2 ? names.join("")
  : names.slice(0, -1).join(", ") + " and " + names.at(-1);

// Use an absolute URL: the page's own URL may contain credentials, which fetch rejects.
const request = (path, options = {}) =>
  fetch(location.origin + path, {signal: AbortSignal.timeout(5000), ...options});
const errorDetail = async response =>
  (await response.json().catch(() => ({}))).detail ?? `HTTP status ${response.status}`;

// -- cluster health

// Returns the severity, summary and details for the status banner.
function assessHealth({node: localId, nodes, groups, memory}) {
  const down = nodes.filter(node => !node.connected).map(node => node.id);
  const notReady = nodes.filter(node => node.not_ready_reason);
  const leaderless = groups.filter(group => group.leader === null);
  // The number of additional node failures that every group can survive with a quorum.
  const tolerance = Math.min(...groups.map(({replicas}) =>
    replicas.filter(id => !down.includes(id)).length - Math.floor(replicas.length / 2) - 1));
  const reason = notReady.length ? `${notReady[0].id}: ${notReady[0].not_ready_reason}.` : "";
  if (!nodes.some(node => node.id === localId)) {
    return ["warn", `${localId} is not a cluster member.`,
      "It is still joining or was removed. Select another node to open its dashboard."];
  }
  if (leaderless.length) {
    return ["bad",
      `${leaderless.length === groups.length ? "All" : "Some"} keys are unavailable.`,
      tolerance < 0 ? `Quorum is lost. Restart the unreachable nodes: ${formatList(down)}.`
        : reason];
  }
  if (memory.alarm && !down.length && !notReady.length) {
    const rejecting = memory.groups[memory.fullest_group].state === "rejecting";
    return rejecting ? ["bad", "Writes were rejected recently.", memory.alarm]
      : ["warn", "Memory is nearly full.", memory.alarm];
  }
  if (down.length) {
    return ["warn", `${formatList(down)} ${down.length === 1 ? "is" : "are"} unreachable.`,
      "All keys are still available" +
      (tolerance > 0 ? "." : ", but the cluster cannot tolerate another node failure.")];
  }
  const degraded = nodes.filter(node => node.degraded);
  if (degraded.length) {
    return ["warn", `${pluralize(degraded.length, "degraded node")}.`,
      degraded.map(node => `${node.id}: ${node.degraded}.`).join(" ")];
  }
  if (notReady.length) {
    return ["warn", formatList(notReady.map(node => node.id)) +
      ` ${notReady.length === 1 ? "is" : "are"} not ready.`, reason];
  }
  if (nodes.length === 1) {
    return ["good", "The node is up.", "A single-node cluster has no failover."];
  }
  return ["good", `All ${nodes.length} nodes are up.`,
    tolerance > 0 ? `The cluster can tolerate ${pluralize(tolerance, "node failure")}.`
      : "A single node failure would make keys unavailable."];
}

function renderHealth(severity, summary, details) {
  byId("state").className = severity;
  setText(byId("summary"), summary);
  setText(byId("details"), details);
}

// -- charts

const SVG = "http://www.w3.org/2000/svg";

function renderChart(container, series, {steps, step_s}, format, title) {
  if (!container.firstChild) {
    const svg = document.createElementNS(SVG, "svg");
    svg.setAttribute("viewBox", "0 0 100 100");
    svg.setAttribute("preserveAspectRatio", "none");
    svg.setAttribute("role", "img");
    const names = ["grid", ...(series.length === 1 ? ["area"] : []), "primary", "secondary"];
    for (const name of names) {
      svg.append(document.createElementNS(SVG, "path"));
      svg.lastChild.setAttribute("class", name);
    }
    container.append(create("div", {className: "axis"}, create("span"), create("span")), svg,
      create("div", {className: "axis"}, create("span"), create("span", {}, "now")));
  }
  const [top, svg, bottom] = container.children;
  const length = series[0].length, visible = Math.min(steps, Math.max(length, 60 / step_s));
  setText(bottom.firstChild, formatDuration(visible * step_s) + " ago");
  svg.onpointermove = event => {
    const stepsAgo = Math.round((visible - 1) * (1 - event.offsetX / svg.clientWidth));
    const values = series.map(each => each[length - 1 - stepsAgo]);
    setText(top.lastChild, values[0] === undefined ? ""
      : `${formatDuration(stepsAgo * step_s)} ago: ${values.map(format).join(", ")}`);
  };
  svg.onpointerleave = () => setText(top.lastChild, "");
  const peak = Math.max(...series.flat().map(Number), 0);
  const power = 10 ** Math.floor(Math.log10(peak || 1));
  const height = [1, 1.5, 2, 3, 4, 5, 6, 8, 10].map(each => each * power)
    .find(each => each >= peak) || 1;
  setText(top.firstChild, format(height));
  svg.setAttribute("aria-label", `${title}; peak ${format(peak)}`);
  const draw = (name, d) => svg.querySelector("." + name)?.setAttribute("d", d);
  draw("grid", "M0 0H100M0 50H100M0 100H100");
  series.forEach((values, number) => {
    const x = index => 100 * (visible - length + index) / (visible - 1);
    let d = "";
    values.forEach((value, index) => {
      if (value === null) return;
      const point = `${x(index).toFixed(2)} ${(100 - 100 * value / height).toFixed(2)}`;
      // Start with a zero-length segment, so that an isolated value is drawn as a dot.
      d += index && values[index - 1] !== null ? "L" + point : `M${point}h0`;
    });
    draw(["primary", "secondary"][number], d);
    if (number === 0 && d) draw("area", `${d}V100H${x(0).toFixed(2)}Z`);
  });
}

function renderCharts({history}) {
  const latest = values => values.at(-1) ?? null;
  const rates = history.requests_per_s;
  setText(byId("rate-now"), formatInteger(latest(rates) ?? 0));
  const [p50, p99] = [history.median_ms, history.p99_ms];
  if (!byId("p50")) {
    byId("latency-now").replaceChildren(
      create("span", {}, create("i"), create("b", {id: "p50"}), create("small", {}, " p50")), " ",
      create("span", {}, create("i", {className: "secondary"}), create("b", {id: "p99"}),
        create("small", {}, " p99")));
  }
  setText(byId("p50"), formatLatency(latest(p50)));
  setText(byId("p99"), formatLatency(latest(p99)));
  byId("latency-now").style.visibility = latest(p50) === null ? "hidden" : "visible";
  renderChart(byId("rate"), [rates], history, formatInteger, "Recent requests per second");
  renderChart(byId("latency"), [p50, p99], history, formatLatency, "Recent p50 and p99 latency");
}

// -- nodes and groups

const cells = new Map();
const createCell = (name, tag = "div", className = "") => {
  cells.set(name, create(tag, {className}));
  return cells.get(name);
};

// Makes `children` the only children of `parent`, without moving those already attached.
function syncChildren(parent, children) {
  for (const child of [...parent.children]) if (!children.includes(child)) child.remove();
  parent.append(...children.filter(child => !child.parentNode));
}

function renderRebalance({move, rebalance_blocked_reason: blockedReason}) {
  byId("move").hidden = !move && !blockedReason;
  const bar = byId("move-progress").parentNode;
  bar.hidden = !move;
  if (!move) {
    return setText(byId("move-status"),
      blockedReason ? `Rebalancing is blocked: ${blockedReason}.` : "");
  }
  const {group, leader, target, source, copied_bytes, bytes} = move;
  const {moves_left, total_moves, seconds_left} = move;
  const action = target
    ? `copying group ${group}${leader ? " from " + leader : ""} to ${target}` +
      ` (${formatUsage(copied_bytes, bytes)})`
    : source ? `removing the replica of group ${group} from ${source}`
    : `changing the preferred leader of group ${group}`;
  setText(byId("move-status"),
    `Rebalancing: ${action}. ${moves_left} of ${pluralize(total_moves, "move")} remaining` +
    (seconds_left ? `, about ${formatDuration(Math.ceil(seconds_left))}.` : "."));
  const percent =
    Math.round(100 * (total_moves - moves_left + copied_bytes / (bytes || 1)) / total_moves);
  bar.ariaValueNow = percent;
  byId("move-progress").style.width = percent + "%";
}

function renderSplit({split}) {
  byId("split").hidden = !split;
  if (!split) return;
  const {parent, child, target_groups, progress, waiting_reason: reason} = split;
  setText(byId("split"), `${reason ? "Waiting to split" : "Splitting"} group ${parent}` +
    ` (${child} of ${target_groups} groups): ` +
    (reason ?? `${Math.round(100 * progress)}% of the keys divided`) + ".");
}

function renderNodes({node: localId, nodes, groups}) {
  for (const {id} of nodes) {
    if (cells.has(id)) continue;
    createCell(id + " card", "li", "card").append(
      create("h3", {}, createCell(id + " link", "a"), " ", createCell(id, "span")),
      createCell(id + " zone"), createCell(id + " rate"), createCell(id + " clients"),
      createCell(id + " leader"), createCell(id + " resident"), createCell(id + " memory"),
      create("div", {className: "bar", ariaHidden: "true"}, createCell(id + " bar")));
  }
  syncChildren(byId("nodes"), nodes.map(({id}) => cells.get(id + " card")));
  for (const node of nodes) {
    const setField = (name, text) => setText(cells.get(`${node.id} ${name}`), text);
    const [status, className] = !node.connected ? ["unreachable", "down"]
      : node.degraded ? ["degraded", "degraded"]
      : node.leaving ? ["leaving", "degraded"]
      : node.not_ready_reason ? ["not ready", "degraded"] : ["up", "up"];
    setField("link", node.id);
    if (node.id !== localId) cells.get(node.id + " link").href = `${node.url}/ui`;
    setField("zone", node.zone ? `zone ${node.zone}` : "");
    setText(cells.get(node.id), status);
    cells.get(node.id).className = className;
    const ledGroups = groups.filter(group => group.leader === node.id).map(group => group.id);
    const up = node.connected;
    setField("rate", up ? pluralize(Math.round(node.requests_per_s), "request") + "/s" : "");
    setField("clients", up ? pluralize(node.clients, "client") : "");
    setField("leader", !up ? "" : !ledGroups.length ? "leads no groups"
      : ledGroups.length > 6 ? `leads ${ledGroups.length} groups`
      : `leads group${ledGroups.length > 1 ? "s" : ""} ${formatList(ledGroups)}`);
    setField("resident", !up || !node.resident_bytes ? ""
      : `process ${formatUsage(node.resident_bytes, node.resident_bound_bytes)}`);
    cells.get(node.id + " resident").className =
      node.resident_bytes > node.resident_bound_bytes ? "degraded" : "";
    setField("memory", !up ? ""
      : !groups.some(group => group.replicas.includes(node.id)) ? "no replicas"
      : `keys ${formatUsage(node.bytes, node.capacity_bytes)}`);
    cells.get(node.id + " bar").parentNode.hidden = !up;
    cells.get(node.id + " bar").style.width = 100 * node.bytes / (node.capacity_bytes || 1) + "%";
  }
}

const sum = (items, field) => items.reduce((total, each) => total + each[field], 0);
// For each memory state of a group: its label and its class.
const MEMORY_STATES = {
  ok: ["ok", ""], evicting: ["evicting", ""], nearly_full: ["nearly full", "degraded"],
  rejecting: ["rejecting writes", "down"],
};

function renderMemory({nodes, groups: placement, memory: {groups}}) {
  const fraction = node => node.connected ? node.bytes / (node.capacity_bytes || 1) : -1;
  const fullest = nodes.reduce((best, node) => fraction(node) > fraction(best) ? node : best);
  const hosted = groups.filter(({id}) => placement[id].replicas.includes(fullest.id));
  setText(byId("fullest-now"), `${Math.round(100 * fraction(fullest))}%`);
  setText(byId("fullest"),
    `${fullest.id} uses ${formatUsage(fullest.bytes, fullest.capacity_bytes)}.` +
    ` ${formatBytes(sum(hosted, "pinned_bytes"))} cannot be evicted.`);
  for (const [id, field] of [["evictions", "evictions"], ["rejected", "rejected_writes"]]) {
    setText(byId(id + "-now"), formatInteger(sum(groups, "recent_" + field)));
    setText(byId(id), `In the last minute. ${formatInteger(sum(groups, field))} in total.`);
  }
  byId("rejected-now").className = sum(groups, "recent_rejected_writes") ? "stat down" : "stat";
}

function renderGroups({nodes, groups, move, memory}) {
  const hits = sum(nodes, "hits"), reads = hits + sum(nodes, "misses");
  setText(byId("key-stats"), pluralize(sum(groups, "entries"), "key") +
    (reads ? ` · hit rate ${(100 * hits / reads).toFixed(1)}%` : ""));
  const replication = Math.min(...groups.map(({replicas}) => replicas.length));
  setText(byId("groups-help"), (groups.length === 1 ? "All keys are in one group. "
    : `Keys are sharded across ${groups.length} groups. `) + (replication > 1
    ? `Each group has ${replication} replicas. Writes go through the leader (highlighted), and` +
      " failover is automatic. Click a replica to transfer leadership to it."
    : "Each group has a single replica."));
  for (const {id} of groups) {
    const row = "group " + id;
    if (cells.has(row + " keys")) continue;
    byId("groups").append(create("tr", {}, create("td", {}, id),
      createCell(row + " replicas", "td"), createCell(row + " keys", "td"),
      ...["memory", "protected", "evictions", "rejected", "state", "policy"]
        .map(column => createCell(`${row} ${column}`, "td"))));
  }
  const ready = nodes.filter(node => node.connected && !node.not_ready_reason).map(node => node.id);
  for (const group of groups) {
    const row = "group " + group.id;
    const incoming =
      move?.group === group.id && move.target && !group.replicas.includes(move.target)
        ? [move.target] : [];
    syncChildren(cells.get(row + " replicas"), [...group.replicas, ...incoming].map(node => {
      const button = cells.get(`${row} on ${node}`) ?? createCell(`${row} on ${node}`, "button");
      const isLeader = node === group.leader, isIncoming = incoming.includes(node);
      setText(button, node);
      button.onclick = () => transferLeadership(group.id, node);
      button.className = isIncoming ? "incoming" : "";
      button.ariaPressed = isLeader;
      button.ariaLabel = isLeader ? `${node} is the leader of group ${group.id}`
        : isIncoming ? `${node} is receiving a replica of group ${group.id}`
        : `Transfer leadership of group ${group.id} to ${node}`;
      button.disabled = isIncoming || (!isLeader && (!ready.includes(node) || !group.leader));
      return button;
    }));
    setText(cells.get(row + " keys"), formatInteger(group.entries));
    const usage = memory.groups[group.id], [label, className] = MEMORY_STATES[usage.state];
    setText(cells.get(row + " memory"), formatBytes(usage.bytes));
    setText(cells.get(row + " protected"), formatBytes(usage.pinned_bytes));
    setText(cells.get(row + " evictions"), formatInteger(usage.evictions));
    setText(cells.get(row + " rejected"), formatInteger(usage.rejected_writes));
    setText(cells.get(row + " state"), label);
    cells.get(row + " state").className = className;
    setText(cells.get(row + " policy"), group.policy);
  }
}

async function transferLeadership(group, node) {
  const path = `/v1/cluster/groups/${group}/transfer?to=${encodeURIComponent(node)}`;
  try {
    const response = await request(path, {method: "POST"});
    setText(byId("transfer-status"),
      response.ok ? `${node} is now the leader of group ${group}.` : await errorDetail(response));
  } catch (error) {
    setText(byId("transfer-status"), `Request failed: ${error.message}`);
  }
  setTimeout(() => setText(byId("transfer-status"), ""), 10_000);
  refresh();
}

// -- key browser

const MAX_PREVIEW_LENGTH = 4000;
const PAGE_SIZE = 50;
const fromBase64 = base64 => Uint8Array.from(atob(base64), character => character.charCodeAt(0));
const hex = bytes => Array.from(bytes, byte => byte.toString(16).padStart(2, "0")).join(" ");
const keyPath = bytes => "/v1/keys/" + "%" + hex(bytes).replaceAll(" ", "%");

// Returns null if the bytes are not valid UTF-8.
function decodeUtf8(bytes) {
  try {
    return new TextDecoder("utf-8", {fatal: true}).decode(bytes);
  } catch {
    return null;
  }
}

// Returns the elements that show the key, or else the keys that have it as a prefix.
async function lookUp(bytes) {
  const name = decodeUtf8(bytes) ?? hex(bytes);
  if (bytes.length) {
    const response = await request(keyPath(bytes));
    if (response.ok) return renderString(bytes, name, response);
    if (response.status === 409) return renderCollection(bytes, name);
    if (response.status !== 404) return [create("p", {}, await errorDetail(response))];
  }
  const query = `/v1/keys?limit=${PAGE_SIZE}&prefix=${encodeURIComponent(name)}`;
  const response = await request(query);
  if (!response.ok) return [create("p", {}, await errorDetail(response))];
  const page = await response.json();
  const keys = [...page.keys.map(key => new TextEncoder().encode(key)),
    ...page.keys_base64.map(fromBase64)];
  if (!keys.length) {
    return [create("p", {}, name ? `No keys match the name or prefix ${name}.`
      : "The cache is empty.")];
  }
  return [
    create("p", {}, (name ? `The key ${name} does not exist. Keys with this prefix` : "Keys") +
      (page.cursor ? " (partial list):" : ":")),
    create("div", {className: "key-list"}, ...keys.map(key => create("button",
      {type: "button", onclick: () => openKey(key)}, decodeUtf8(key) ?? hex(key)))),
  ];
}

async function renderString(bytes, name, response) {
  const value = new Uint8Array(await response.arrayBuffer());
  const ttlMs = response.headers.get("Raftcache-TTL-Ms");
  const preview = value.subarray(0, MAX_PREVIEW_LENGTH);
  const text = decodeUtf8(value) === null ? hex(preview) : new TextDecoder().decode(preview);
  return [
    create("p", {}, create("b", {}, name), ` · ${formatBytes(value.length)} · `,
      ttlMs === null ? "no TTL" : `expires in ${formatDuration(ttlMs / 1000)}`,
      value.length > MAX_PREVIEW_LENGTH ? " · truncated" : ""),
    create("pre", {tabIndex: 0}, value.length ? text : "(empty)"),
    deleteButton(bytes, name),
  ];
}

// For each data type: its label, its length command, and the command that reads the first page.
const TYPES = {
  hash: ["hash", "HLEN", "HSCAN", 0, "COUNT", PAGE_SIZE],
  list: ["list", "LLEN", "LRANGE", 0, PAGE_SIZE - 1],
  set: ["set", "SCARD", "SSCAN", 0, "COUNT", PAGE_SIZE],
  zset: ["sorted set", "ZCARD", "ZRANGE", 0, PAGE_SIZE - 1, "WITHSCORES"],
  stream: ["stream", "XLEN", "XRANGE", "-", "+", "COUNT", PAGE_SIZE],
};

async function renderCollection(bytes, name) {
  const key = {$base64: btoa(String.fromCharCode(...bytes))};
  const execute = async (command, ...args) => {
    const response = await request("/v1/commands", {method: "POST",
      headers: {"Content-Type": "application/json"},
      body: JSON.stringify([command, key, ...args])});
    if (!response.ok) throw new Error(await errorDetail(response));
    return (await response.json()).result;
  };
  const type = await execute("TYPE");
  if (!TYPES[type]) return lookUp(bytes);  // the key was replaced or deleted meanwhile
  const [label, lengthCommand, ...readCommand] = TYPES[type];
  const [length, ttlMs, reply] =
    await Promise.all([execute(lengthCommand), execute("PTTL"), execute(...readCommand)]);
  let rows = readCommand[0].endsWith("SCAN") ? reply[1] : reply;
  if (type === "hash") rows = rows.flatMap((field, i) => i % 2 ? [] : [[field, rows[i + 1]]]);
  const formatElement = each => each.$base64 ? hex(fromBase64(each.$base64)) : each;
  const lines = rows.map(row => [row].flat(2).map(formatElement).join("  "));
  return [
    create("p", {}, create("b", {}, name), ` · ${label}, ${pluralize(length, "element")} · `,
      ttlMs < 0 ? "no TTL" : `expires in ${formatDuration(ttlMs / 1000)}`,
      rows.length < length ? " · truncated" : ""),
    create("pre", {tabIndex: 0}, lines.join("\n").slice(0, MAX_PREVIEW_LENGTH) || "(empty)"),
    deleteButton(bytes, name),
  ];
}

function deleteButton(bytes, name) {
  const button = create("button", {type: "button", className: "danger"}, "Delete");
  button.onclick = () => confirm(`Delete the key ${name}?`) && showResults(async () => {
    byId("key").focus();
    const response = await request(keyPath(bytes), {method: "DELETE"});
    return [create("p", {}, response.ok || response.status === 404 ? `Deleted ${name}.`
      : await errorDetail(response))];
  });
  return button;
}

let latestSearch = 0;

// Shows the elements that `load` returns, unless a newer search has started meanwhile.
async function showResults(load) {
  const search = ++latestSearch;
  const show = elements => search === latestSearch && byId("results").replaceChildren(...elements);
  const loadingTimer = setTimeout(show, 300, [create("p", {}, "Loading…")]);
  const elements =
    await load().catch(error => [create("p", {}, `Request failed: ${error.message}`)]);
  clearTimeout(loadingTimer);
  show(elements);
}

function openKey(key) {
  byId("key").value = decodeUtf8(key) ?? "";
  byId("key").focus();
  showResults(() => lookUp(key));
}

byId("search").onsubmit = event => {
  event.preventDefault();
  showResults(() => lookUp(new TextEncoder().encode(byId("key").value)));
};

// -- polling

let overview = null;

async function refresh() {
  try {
    const response = await request("/v1/cluster/overview");
    if (!response.ok) throw new Error(await errorDetail(response));
    overview = await response.json();
    const health = assessHealth(overview);
    renderHealth(...health);
    document.body.className = "";
    setText(byId("cluster"), overview.cluster === "raftcache" ? "" : overview.cluster);
    document.title = `${health[0] === "good" ? "" : "⚠ "}raftcache ${overview.cluster}`;
    setText(byId("served-by"), `Served by ${overview.node}, version ${overview.version}.`);
    renderRebalance(overview);
    renderSplit(overview);
    renderCharts(overview);
    renderNodes(overview);
    renderMemory(overview);
    renderGroups(overview);
  } catch (error) {
    document.body.className = "stale";
    if (overview && cells.has(overview.node)) {
      setText(cells.get(overview.node), "unreachable");
      cells.get(overview.node).className = "down";
    }
    renderHealth("bad", `${overview ? overview.node : "This node"} is unreachable.`,
      "Showing the last known state." + (overview && overview.nodes.length > 1
        ? " Select another node to open its dashboard." : ""));
    document.title = "⚠ raftcache";
    console.warn(error);
  }
}

(async () => {
  for (;;) {
    await refresh();
    const isChanging = overview?.move || overview?.split?.due;
    await new Promise(resolve => setTimeout(resolve, isChanging ? 500 : 2000));
  }
})();
