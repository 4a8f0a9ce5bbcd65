"use strict";
// Text from the cluster is inserted with textContent, never as markup.
// An update must preserve the keyboard focus, so most elements are updated in place.

const byId = id => document.getElementById(id);
const create = (tag, attributes = {}, ...children) => {
  const element = Object.assign(document.createElement(tag), attributes);
  element.append(...children);
  return element;
};
const setText = (element, text) => {
  if (element.textContent !== String(text)) element.textContent = text;
};
// Text between backticks becomes code.
const renderCode = text =>
  text.split(/`([^`]+)`/).map((part, i) => i % 2 ? create("code", {}, part) : part);
const secondsSince = time => (Date.now() - time) / 1000;  // performance.now() stops during sleep
const formatInteger = number => Math.round(number).toLocaleString("en");
const formatBytes = bytes => {
  let unit = 0;
  for (; bytes >= 1024 && unit < 4; unit++) bytes /= 1024;
  return bytes.toFixed(unit && bytes < 100 ? 1 : 0) + " " + ["B", "KB", "MB", "GB", "TB"][unit];
};
const formatUsage = (bytes, total) =>  // a line must not break before a unit
  [bytes, total].map(each => formatBytes(each).replace(" ", "\u00a0")).join(" of ");
const formatLatency = ms => ms === null ? "–"
  : ms < 1000 ? Number(ms.toPrecision(2)) + " ms" : (ms / 1000).toFixed(1) + " s";
const formatRatio = ratio => ratio === null ? "–" : (100 * ratio).toFixed(ratio < 1 ? 1 : 0) + "%";
const formatRate = rate => rate < 10 ? Number(rate.toFixed(1)) : formatInteger(rate);
const formatDuration = s => {
  const [unit, name] = s < 120 ? [1, "s"] : s < 7200 ? [60, "min"] : s < 172800 ? [3600, "h"]
    : [86400, "days"];
  return `${formatInteger(Math.floor(s / unit))} ${name}`;
};
const pluralize = (number, noun) => `${formatInteger(number)} ${noun}${number === 1 ? "" : "s"}`;
const formatList = names => names.length < 2 ? names.join("")
  : names.slice(0, -1).join(", ") + " and " + names.at(-1);

// Returns the JSON response. An error has a `status` if the node has responded.
async function request(path, method = "GET", body = undefined) {
  // Use an absolute URL: the page's own URL may contain credentials, which fetch rejects.
  const response = await fetch(location.origin + path, {
    method, body: JSON.stringify(body),
    // X-Requested-With prevents the browser's password prompt.
    headers: {"X-Requested-With": "XMLHttpRequest", ...body && {"Content-Type": "application/json"}},
    signal: AbortSignal.timeout(path.endsWith("/overview") ? 5000 : 30_000)});
  if (response.ok) return response.status === 204 ? null : response.json();
  const {status} = response, {detail} = await response.json().catch(() => ({}));
  throw Object.assign(new Error(detail ?? `HTTP status ${status}`), {status});
}
const SIGN_IN = "Reload this page to sign in. The password in the node's settings belongs to the" +
  " user default.";
const describeError = error => error.status === 401 ? "You are signed out."
  : (error.status ? "" : "Request failed: ") + error.message;

// -- cluster health

// Returns the severity, summary and details for the status banner.
function assessHealth({node: localId, nodes, groups, problems}) {
  if (!problems) {
    return ["warn", "The cluster's health is unknown.",
      `${localId} now runs another release. Reload this page.`];
  }
  if (!nodes.some(node => node.id === localId)) {
    return ["warn", `${localId} is not a cluster member.`,
      "It is still joining or was removed. Select another node to open its dashboard."];
  }
  const worst = problems.find(problem => problem.severity !== "notice");
  const faults = problems.filter(problem => problem.unhealthy);
  const tolerance = Math.min(...groups.map(({replicas}) => Math.floor((replicas.length - 1) / 2)));
  let details = `The cluster can tolerate ${pluralize(tolerance, "node failure")}.`;
  if (faults.some(problem => problem.unsafe_to_stop)) details = "Do not stop another node.";
  else if (faults.length) details = "";
  else if (!tolerance) details = "A single node failure would make keys unavailable.";
  if (worst) return [worst.severity === "critical" ? "bad" : "warn", `${worst.message}.`, details];
  return ["good", nodes.length === 1 ? "The node is up." : `All ${nodes.length} nodes are up.`,
    details];
}

function renderHealth(severity, summary, details) {
  byId("state").className = severity;
  setText(byId("summary"), summary.replace(/`([^`]+)`/g, "$1"));
  setText(byId("details"), details);
  const name = byId("cluster").textContent;
  document.title = `${severity === "good" ? "" : "⚠ "}raftcache ${name}`;
}

function renderProblems({node: localId, problems = []}) {
  const list = byId("problem-list");
  // Both ends report a broken link, each with its own name first. The local end has the cause.
  const reports = Map.groupBy(problems, problem =>
    problem.code === "broken-link" ? problem.message.split(" ").sort().join(" ") : problem);
  const distinct = [...reports.values()].map(same => same.find(x => x.node === localId) ?? same[0]);
  const items = distinct.map(({code, severity, message, remedy}) => create("li", {},
    create("b", {className: severity}, code), ...renderCode(` ${message}. ${remedy}.`)));
  byId("problems").hidden = !items.length;
  if (list.textContent !== items.map(item => item.textContent).join("")) {
    list.replaceChildren(...items);
  }
}

// -- charts

const SVG = "http://www.w3.org/2000/svg";

function renderChart(container, series, {steps, step_s, ageS}, format, title, minHeight = 0) {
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
      create("div", {className: "axis"}, create("span"), create("span")));
  }
  const [top, svg, bottom] = container.children;
  const length = series[0].length, visible = Math.min(steps, Math.max(length, 60 / step_s));
  setText(bottom.firstChild, formatDuration(visible * step_s + ageS) + " ago");
  setText(bottom.lastChild, ageS ? formatDuration(ageS) + " ago" : "now");
  svg.onpointermove = event => {
    const stepsAgo = Math.round((visible - 1) * (1 - event.offsetX / svg.clientWidth));
    const values = series.map(each => each[length - 1 - stepsAgo]);
    setText(top.lastChild, values[0] === undefined ? ""
      : `${formatDuration(stepsAgo * step_s + ageS)} ago: ${values.map(format).join(", ")}`);
  };
  svg.onpointerleave = () => setText(top.lastChild, "");
  const peak = Math.max(...series.flat().map(Number), 0);
  const power = 10 ** Math.floor(Math.log10(Math.max(peak, minHeight) || 1));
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
    // Close each run of values separately, so that gaps stay empty.
    draw("area", d.replace(/M(\S+)[^M]*/g, "$&V100H$1Z"));
  });
}

function renderCharts(overview, ageS) {
  const history = {...overview.history, ageS};
  const latest = values => values.at(-1) ?? null;
  for (const [id, values, format] of [["hit-ratio", history.hit_ratio, formatRatio],
    ["eviction-rate", history.evictions_per_s, formatRate]]) {
    setText(byId(id + "-now"), values.length ? format(latest(values)) : "–");
    renderChart(byId(id), [values], history, format, byId(id + "-title").textContent, 1);
  }
  const failures = history.failures_per_s ?? [];
  setText(byId("rate-now"), formatRate(latest(history.requests_per_s) ?? 0));
  setText(byId("failures-now"), formatRate(latest(failures) ?? 0));
  byId("failures-now").className = latest(failures) ? "down" : "";
  renderChart(byId("rate"), [history.requests_per_s, failures], history, formatRate,
    "All and failed requests per second", 1);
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

function renderRebalance({move}) {
  byId("move").hidden = !move;
  if (!move) return;
  const bar = byId("move-progress").parentNode;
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

function renderNodes({node: localId, nodes, groups, problems = []}) {
  for (const {id} of nodes) {
    if (cells.has(id)) continue;
    createCell(id + " card", "li", "card").append(
      create("h3", {}, createCell(id + " link", "a"), " ", createCell(id, "span")),
      createCell(id + " zone"), createCell(id + " rate"),
      createCell(id + " leader"), createCell(id + " resident"), createCell(id + " memory"),
      create("div", {className: "bar", ariaHidden: "true"}, createCell(id + " bar")));
  }
  syncChildren(byId("nodes"), nodes.map(({id}) => cells.get(id + " card")));
  for (const node of nodes) {
    const setField = (name, text) => setText(cells.get(`${node.id} ${name}`), text);
    const [status, className] = !node.connected ? ["unreachable", "down"]
      : problems.some(each => each.node === node.id && each.code === "disk-full") ? ["disk full", "down"]
      : problems.some(each => each.node === node.id && each.code === "disk-failing") ? ["disk failing", "down"]
      : node.degraded ? ["degraded", "degraded"]
      : node.leaving ? ["leaving", "degraded"]
      : node.not_ready_reason ? ["not ready", "degraded"] : [node.slow ? "up, slow" : "up", "up"];
    setField("link", node.id);
    if (node.id !== localId) cells.get(node.id + " link").href = `${node.url}/ui`;
    setField("zone", node.zone ? `zone ${node.zone}` : "");
    setText(cells.get(node.id), status);
    cells.get(node.id).className = className;
    const ledGroups = groups.filter(group => group.leader === node.id).map(group => group.id);
    const up = node.connected;
    setField("rate", !up ? "" : `${pluralize(Math.round(node.requests_per_s), "request")}/s, ` +
      pluralize(node.clients, "client"));
    setField("leader", !up ? "" : !ledGroups.length ? "leads no groups"
      : ledGroups.length > 6 ? `leads ${ledGroups.length} groups`
      : `leads group${ledGroups.length > 1 ? "s" : ""} ${formatList(ledGroups)}`);
    setField("resident", !up || !node.resident_bytes ? ""
      : `process: ${formatUsage(node.resident_bytes, node.resident_bound_bytes)} limit`);
    cells.get(node.id + " resident").className =
      node.resident_bytes > node.resident_bound_bytes ? "degraded" : "";
    setField("memory", !up ? ""
      : !groups.some(group => group.replicas.includes(node.id)) ? "no replicas"
      : `data: ${formatUsage(node.bytes, node.capacity_bytes)} capacity`);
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

const GROUP_FIGURES = ["Keys", "Memory", "Protected", "Evictions", "Rejected", "State", "Policy"];
let groupLayout = "";

// Builds a row per group and a column per node, unless the table already has them.
function layOutGroups(groups, nodeIds) {
  const layout = JSON.stringify([groups.length, nodeIds]), className = "replica";
  if (layout === groupLayout) return;
  groupLayout = layout;
  byId("group-columns").replaceChildren(create("tr", {}, create("th", {}, "Group"),
    ...nodeIds.map(node => create("th", {className}, node)),
    ...GROUP_FIGURES.map(title => create("th", {}, title))));
  byId("groups").replaceChildren(...groups.map(({id}) => create("tr", {}, create("td", {}, id),
    ...nodeIds.map(node => create("td", {className}, createCell(`group ${id} on ${node}`, "button"))),
    ...GROUP_FIGURES.map(title => createCell(`group ${id} ${title.toLowerCase()}`, "td")))));
}

function renderGroups({nodes, groups, move, memory}) {
  const replication = Math.min(...groups.map(({replicas}) => replicas.length));
  setText(byId("groups-help"), (groups.length === 1 ? "All keys are in one group. "
    : `Keys are sharded across ${groups.length} groups. `) + (replication > 1
    ? `Each group has ${replication} replicas. Writes go through the leader, and` +
      " failover is automatic. Click a follower to transfer leadership to it."
    : "Each group has a single replica."));
  const columns = [...new Set([...nodes.map(({id}) => id), ...groups.flatMap(x => x.replicas)])];
  layOutGroups(groups, columns);
  const ready = nodes.filter(node => node.connected && !node.not_ready_reason).map(node => node.id);
  const down = nodes.filter(node => !node.connected).map(node => node.id);
  for (const group of groups) {
    const row = "group " + group.id;
    for (const node of columns) {
      const button = cells.get(`${row} on ${node}`), isReplica = group.replicas.includes(node);
      const role = !isReplica ? "incoming" : down.includes(node) ? "down"
        : node === group.leader ? "leader" : "follower";
      setText(button, role);
      button.hidden = !isReplica && !(move?.group === group.id && move.target === node);
      button.onclick = () => transferLeadership(group.id, node);
      button.className = role;
      button.ariaPressed = role === "leader";
      button.ariaLabel = {
        leader: `${node} is the leader of group ${group.id}`,
        follower: `Transfer leadership of group ${group.id} to follower ${node}`,
        incoming: `${node} is receiving a replica of group ${group.id}`,
        down: `The replica of group ${group.id} on ${node} is down`,
      }[role];
      button.disabled = role !== "leader" && !(isReplica && ready.includes(node) && group.leader);
    }
    setText(cells.get(row + " keys"), formatInteger(group.entries));
    const usage = memory.groups[group.id];
    const [label, className] = group.leader ? MEMORY_STATES[usage.state] : ["no leader", "down"];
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
  setText(byId("transfer-status"), await request(path, "POST")
    .then(() => `${node} is now the leader of group ${group}.`, describeError));
  setTimeout(() => setText(byId("transfer-status"), ""), 10_000);
  refresh();
}

// -- names
// A name or a value is a binary string, with one character per byte, as `atob` returns it.

const MAX_PREVIEW_LENGTH = 4000;
const encodeUtf8 = text => unescape(encodeURIComponent(text.toWellFormed()));
const escapeBytes = (bytes, marker) =>
  bytes.replace(/./gs, byte => marker + byte.charCodeAt(0).toString(16).padStart(2, "0"));
const percentEncode = bytes => bytes.replace(/[^\w:-]+/g, run => escapeBytes(run, "%"));
const bytesOf = (item, field) =>
  item[field + "_base64"] ? atob(item[field + "_base64"]) : encodeUtf8(item[field] ?? "");
const UTF8_SEQUENCE =
  /[\xc2-\xdf][\x80-\xbf]|[\xe0-\xef][\x80-\xbf]{2}|[\xf0-\xf4][\x80-\xbf]{3}|[^ -~]|\\|^ | $/g;
const INVISIBLE = /[\p{C}\p{Z}\p{Default_Ignorable_Code_Point}]/u;

// Returns text in which invisible characters and invalid UTF-8 are \xNN, and a backslash is \\.
const toText = bytes => bytes.replace(UTF8_SEQUENCE, sequence => {
  try {
    const character = decodeURIComponent(escapeBytes(sequence, "%"));
    if (!INVISIBLE.test(character)) return character.replace("\\", "\\\\");
  } catch { /* not UTF-8 */ }
  return escapeBytes(sequence, "\\x");
});
const fromText = text => encodeUtf8(text)
  .replace(/\\\\|\\x([\da-fA-F]{2})/g, (_, hex) => hex ? unescape("%" + hex) : "\\");

// Shows the characters in their stored order, so that a prefix is always on the left.
function renderName(bytes, limit = 300) {
  const parts = toText(bytes.slice(0, limit)).split(/((?:\\\\|\\x..)+)/);
  const mark = text => create("mark", {title: "\\\\ is a backslash, and \\xNN a byte"}, text);
  return create("bdo", {dir: "ltr"}, ...parts.map((x, i) => i % 2 ? mark(x) : x),
    bytes.length > limit ? "…" : "");
}

// Unlike a name, a value is never typed back, so its backslashes stay as they are stored.
function renderValue(bytes) {
  const parts = bytes.replace(/[^ \t\n]+/g, toText).split(/(\\\\|(?:\\x..)+)/);
  return create("pre", {tabIndex: 0},
    ...parts.map((x, i) => x === "\\\\" ? "\\" : i % 2 ? create("mark", {}, x) : x));
}

const renderNote = (text, className = "muted") => create("p", {className}, text);
const renderLink = (bytes, open, suffix = "") => create("button",
  {onclick: () => open(bytes), title: toText(bytes.slice(0, 300))}, renderName(bytes), suffix);
const renderRow = (tag, row) => create("tr", {}, ...row.map(x => create(tag, {}, ...[x].flat())));
const renderTable = (id, titles, rows) => create("div", {id, className: "card table names"},
  create("table", {}, create("thead", {}, renderRow("th", titles)),
    create("tbody", {}, ...(rows.length ? rows : [["None"]]).map(row => renderRow("td", row)))));

const RELOAD_S = 5;
const renderError = error => [renderNote(describeError(error), "down")];

// Returns a function that focuses the button that has replaced the focused one.
function rememberFocus(container) {
  const identify = button => button.closest("[id]")?.id + button.textContent;
  const focused = container.contains(document.activeElement) && identify(document.activeElement);
  return () => [...container.querySelectorAll("button")]
    .find(button => identify(button) === focused)?.focus({preventScroll: true});
}

// For each element that `show` fills: its latest request, and when its content was loaded.
const views = {usage: {}, keys: {}, value: {}};

// Fills an element with the result of `load`, unless a newer call has started meanwhile.
async function show(id, load, onError = renderError, isReload = false) {
  const container = byId(id);
  const view = views[id] = {load, onError, loadedAt: views[id].loadedAt, canReload: false};
  container.ariaBusy = !isReload;
  let status;
  const children = await load().catch(error => {
    ({status} = error);
    return onError(error);
  });
  if (views[id] !== view) return;
  // Do not repeat a denied request, which would fill the audit log.
  Object.assign(view, {loadedAt: Date.now(), canReload: !(status < 500) || status === 429});
  const restoreFocus = rememberFocus(container);
  const offsets = [...container.querySelectorAll(".table")].map(x => [x.id, x.scrollLeft]);
  container.replaceChildren(...children);
  container.ariaBusy = false;
  for (const [table, left] of offsets) byId(table)?.scrollTo({left});
  restoreFocus();
  renderAges();
}
const reload = id => show(id, views[id].load, views[id].onError, true);

// -- prefixes

const MAX_USAGE_PREFIX_BYTES = 200;
const currentPrefix = () => unescape(location.hash.match(/^#prefix=(.*)/)?.[1] ?? "");

async function loadUsage() {
  if (currentPrefix().length > MAX_USAGE_PREFIX_BYTES) return [];
  const usage = await request(`/v1/usage?prefix=${percentEncode(currentPrefix())}`);
  const row = (name, figures) => {
    const cell = (field, format = formatInteger) => figures[field] === null ? "–"
      : (usage.estimated.includes(field) ? "~" : "") + format(figures[field]);
    const bar = create("div", {className: "bar"}, create("div"));
    bar.firstChild.style.width = 100 * figures.bytes / (usage.total.bytes || 1) + "%";
    return [name, cell("keys"), [cell("bytes", formatBytes), bar],
      cell("protected_bytes", formatBytes), cell("reads"), cell("writes"),
      cell("hit_ratio", formatRatio), cell("evictions")];
  };
  const rows = usage.prefixes.map(x => row(renderLink(bytesOf(x, "prefix"), openPrefix), x));
  if (rows.length && Object.values(usage.other).some(Boolean)) rows.push(row("Other", usage.other));
  const link = x => renderLink(bytesOf(x, "key"), ...x.truncated ? [openPrefix, "…"] : [openKey]);
  const missing = [...usage.missing_nodes.map(node => `the traffic of ${node}`),
    ...usage.missing_groups.map(group => `the keys of group ${group}`)];
  return [
    renderTable("prefixes",
      ["Prefix", "Keys", "Memory", "Protected", "Reads", "Writes", "Hit ratio", "Evictions"],
      [...rows, row(create("b", {}, "Total"), usage.total)]),
    create("p", {className: "muted"}, "Traffic covers the last minute. ~ marks an estimate. ",
      usage.restricted ? "Only the prefixes that you may read are included. " : "",
      missing.length ? create("b", {className: "degraded"}, `Missing: ${formatList(missing)}.`) : ""),
    create("div", {id: "samples"},
      renderTable("hottest", ["Hottest sampled keys", "Reads", "Writes"], usage.hottest.map(x =>
        [link(x), ...[x.reads, x.writes].map(count => "~" + formatInteger(count))])),
      renderTable("largest", ["Largest sampled keys", "Memory"],
        usage.largest.map(x => [link(x), formatBytes(x.bytes)]))),
  ];
}

function openPrefix(bytes) {
  if (bytes === currentPrefix()) showPrefix();
  else location.hash = "prefix=" + percentEncode(bytes);
}

function showPrefix() {
  byId("key").value = toText(currentPrefix());
  byId("all-keys").hidden = !currentPrefix();
  show("usage", loadUsage);
  showKeys([""]);
}

// -- key browser

const PAGE_SIZE = 50;
const KEYS_PER_PAGE = 20;
const formatTtl = (ms = -1) => ms < 0 ? "none" : formatDuration(Math.ceil(ms / 1000));

const renderButton = (label, enabled, onclick) =>
  create("button", {disabled: !enabled, onclick}, label);

// `cursors` has the cursor of each page up to the one to show.
function showKeys(cursors) {
  const prefix = currentPrefix();
  const onError = error => [
    renderNote(`Cannot list keys. ${describeError(error)}`, "down"),
    renderButton("Retry", true, () => showKeys(cursors)), " ",
    // The user may still be able to read a key by its name.
    prefix && renderButton("Open as a key", true, () => openKey(prefix)),
  ];
  show("keys", async () => {
    const page = await request(`/v1/keys?metadata=true&limit=${KEYS_PER_PAGE}` +
      `&prefix=${percentEncode(prefix)}&cursor=${cursors.at(-1)}`);
    return [
      renderTable("listing", ["Key", "Type", "Memory", "TTL"], page.entries.map(x => [
        renderLink(bytesOf(x, "key"), openKey), x.type, formatBytes(x.memory_bytes),
        formatTtl(x.ttl_ms)])),
      create("div", {className: "row"},
        renderButton("Previous", cursors.length > 1, () => showKeys(cursors.slice(0, -1))),
        create("span", {}, `Page ${cursors.length}`),
        renderButton("Next", page.cursor, () => showKeys([...cursors, page.cursor]))),
    ];
  }, onError);
}

// The key travels in the body, because a browser would resolve the keys "." and ".." in a path.
async function operate(op, key) {
  const operations = [{op, key_base64: btoa(key)}];
  const [result] = (await request("/v1/batch", "POST", {operations})).results;
  if (result.code < 300 || ["not_found", "wrong_type"].includes(result.status)) return result;
  throw new Error(result.detail ?? result.status.replaceAll("_", " "));
}

// For each data type: its label, its length command, and the command that reads the first page.
const TYPES = {
  hash: ["hash", "HLEN", "HSCAN", 0, "COUNT", PAGE_SIZE],
  list: ["list", "LLEN", "LRANGE", 0, PAGE_SIZE - 1],
  set: ["set", "SCARD", "SSCAN", 0, "COUNT", PAGE_SIZE],
  zset: ["sorted set", "ZCARD", "ZRANGE", 0, PAGE_SIZE - 1, "WITHSCORES"],
  stream: ["stream", "XLEN", "XRANGE", "-", "+", "COUNT", PAGE_SIZE],
};

// Returns the description, TTL and lines of a value, and whether they are only its first part.
async function readKey(key) {
  const found = await operate("get", key), value = bytesOf(found, "value");
  if (found.status === "not_found") return [];
  if (found.status === "ok") return [`string, ${formatBytes(value.length)}`, found.ttl_ms, [value]];
  const execute = async (command, ...args) =>
    (await request("/v1/commands", "POST", [command, {$base64: btoa(key)}, ...args])).result;
  const type = await execute("TYPE");
  if (!TYPES[type]) return readKey(key);  // the key was replaced or deleted meanwhile
  const [label, lengthCommand, ...readCommand] = TYPES[type];
  const [length, ttlMs, reply] =
    await Promise.all([execute(lengthCommand), execute("PTTL"), execute(...readCommand)]);
  let rows = readCommand[0].endsWith("SCAN") ? reply[1] : reply;
  if (type === "hash") rows = rows.flatMap((field, i) => i % 2 ? [] : [[field, rows[i + 1]]]);
  const toBytes = each => each.$base64 ? atob(each.$base64) : encodeUtf8(String(each));
  return [`${label}, ${pluralize(length, "element")}`, ttlMs,
    rows.map(row => [row].flat(2).map(toBytes).join("  ")), rows.length < length];
}

function openKey(key) {
  byId("key-name").replaceChildren(renderName(key, MAX_PREVIEW_LENGTH));
  setText(byId("value"), "Loading…");
  views.value = {};
  renderAges();
  byId("dialog").onclose = rememberFocus(byId("dialog").parentNode);
  byId("dialog").showModal();
  const onclick = () => confirm("Delete this key?") && show("value", async () => {
    await operate("delete", key);
    await reload("keys");
    return [renderNote("Deleted.")];
  });
  show("value", async () => {
    const [description, ttlMs, lines, isPartial] = await readKey(key);
    if (!lines) return [renderNote("The key does not exist.")];
    const value = lines.join("\n"), isCut = isPartial || value.length > MAX_PREVIEW_LENGTH;
    const preview = renderValue(value.slice(0, MAX_PREVIEW_LENGTH) || "(empty)");
    return [renderNote(`${description} · TTL: ${formatTtl(ttlMs)}${isCut ? " · truncated" : ""}`),
      preview,
      preview.firstElementChild ? renderNote("A highlighted \\xNN is an unprintable byte.") : "",
      create("button", {className: "danger", onclick}, "Delete")];
  });
}

byId("search").onsubmit = event => {
  event.preventDefault();
  openPrefix(fromText(byId("key").value));
};
addEventListener("hashchange", showPrefix);
showPrefix();

// -- navigation

// The URL's fragment holds the selected prefix, so scroll without changing it.
for (const link of document.querySelectorAll("nav a[href^='#']")) {
  link.onclick = event => {
    event.preventDefault();
    const target = Object.assign(byId(link.hash.slice(1)), {tabIndex: -1});
    target.focus({preventScroll: true});
    target.scrollIntoView();
  };
}

// -- polling

const MAX_OVERVIEW_AGE_S = 8;
let overview = null, overviewAt = 0, failure = null;

// Marks whatever is old, also while a request hangs or after the computer has slept.
function renderAges() {
  const ageS = secondsSince(overviewAt);
  const isStale = Boolean(overview && (failure || ageS > MAX_OVERVIEW_AGE_S));
  document.body.className = isStale ? "stale" : "";
  byId("age").hidden = !isStale;
  setText(byId("age"), `Last updated ${formatDuration(ageS)} ago`);
  for (const [id, {loadedAt}] of Object.entries(views)) {
    // A value is not reloaded, because a read counts as a use of the key.
    const isOld = secondsSince(loadedAt) > (id === "value" ? 1 : 2) * RELOAD_S;
    byId(id).classList.toggle("old", isOld);
    byId(id + "-age").hidden = !isOld || !byId(id).firstChild;
    if (isOld) setText(byId(id + "-age"), `Loaded ${formatDuration(secondsSince(loadedAt))} ago`);
  }
  if (overview) renderCharts(overview, isStale ? ageS : 0);
}

function renderFailure(error) {
  if (error.status === 401) return renderHealth("bad", describeError(error), SIGN_IN);
  if (error.status < 500) return renderHealth("bad", "The request was rejected.", error.message);
  if (overview && cells.has(overview.node)) {
    setText(cells.get(overview.node), "unreachable");
    cells.get(overview.node).className = "down";
  }
  renderHealth("bad", `${overview ? overview.node : "This node"} is unreachable.`,
    "Showing the last known state." + (overview && overview.nodes.length > 1
      ? " Select another node to open its dashboard." : ""));
  console.warn(error);
}

async function refresh() {
  try {
    overview = await request("/v1/cluster/overview");
    overviewAt = Date.now();
    failure = null;
    for (const id of document.hidden ? [] : ["usage", "keys"]) {
      if (views[id].canReload && secondsSince(views[id].loadedAt) >= RELOAD_S) reload(id);
    }
    setText(byId("cluster"), overview.cluster === "raftcache" ? "" : overview.cluster);
    renderHealth(...assessHealth(overview));
    setText(byId("served-by"), `Served by ${overview.node}, version ${overview.version}.`);
    renderProblems(overview);
    renderRebalance(overview);
    renderSplit(overview);
    renderNodes(overview);
    renderMemory(overview);
    renderGroups(overview);
  } catch (error) {
    failure = error;
    renderFailure(error);
  }
  renderAges();
}

setInterval(renderAges, 1000);
(async () => {
  while (failure?.status !== 401) {  // each further request would be a failed login
    await refresh();
    const isChanging = overview?.move || overview?.split?.due;
    await new Promise(resolve => setTimeout(resolve, isChanging ? 500 : 2000));
  }
})();
