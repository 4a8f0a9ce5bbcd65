// Uses /ui as three users. Arguments: the browser, the URL, and [shown name, value] pairs as JSON.
import assert from "node:assert/strict";
import { chromium } from "playwright-core";

const [executablePath, url, names] = process.argv.slice(2);
const browser = await chromium.launch({ executablePath, args: ["--no-proxy-server", "--disable-gpu"] });
const errors = [];
let page;

async function logIn(user) {
  await page?.close();
  page = await browser.newPage({ ignoreHTTPSErrors: true, viewport: { width: 500, height: 600 } });
  page.setDefaultTimeout(120_000);
  page.on("pageerror", error => errors.push(error.message));
  page.on("dialog", dialog => dialog.accept());
  await page.goto(`${url.replace("//", `//${user}:sesame@`)}/ui`);
}
const find = (id, text) => page.locator(id).getByText(text, { exact: true }).first();
const see = (id, text) => find(id, text).waitFor();
const click = (id, text) => find(id, text).dispatchEvent("click");
const listed = () => page.locator("#listing button").allTextContents();
async function search(text) {
  await page.fill("#key", text);
  await page.press("#key", "Enter");
}

await logIn("default");
await see("#keys", "Page 1");
assert(await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth));
for (const [name, value] of JSON.parse(names)) {
  assert((await listed()).includes(name), name);
  await click("#listing", name);
  await see("#value", value);
  if (name === "..") {
    await click("#value", "Delete");
    await see("#value", "Deleted.");
    assert(!(await listed()).includes(name));
  }
  await click("#dialog", "Close");
}
await page.locator("#hit-ratio svg[aria-label='Hit ratio; peak 100%']").waitFor();
await see("#eviction-rate-now", "0");

const prefix = "\\xff<b>:", keys = [];
await click("#prefixes", prefix);
await see("#listing", prefix + "19");
assert.deepEqual((await page.locator("#listing td").allTextContents()).slice(0, 4),
  [prefix + "00", "string", "2.1 KB", "10 h"]);
for (const number of [1, 2, 3]) {
  await see("#keys", `Page ${number}`);
  keys.push(...await listed());
  assert.equal(await find("#keys", "Next").isDisabled(), number === 3);
  await click("#keys", number < 3 ? "Next" : "Previous");
}
assert.deepEqual(keys, Array.from({ length: 45 }, (_, n) => prefix + String(n).padStart(2, "0")));
await see("#listing", prefix + "20");
await page.goBack();
await see("#listing", "secret:1");
const { total, ...usage } = await page.evaluate(() => request("/v1/usage"));
const json = { ...usage, total: { ...total, reads: 1234 }, estimated: ["reads"], missing_nodes: ["n3"] };
await page.route("**/v1/usage?*", route => route.fulfill({ json }));
await search(prefix + "4");
await see("#usage", "Missing: the traffic of n3.");
await see("#prefixes", "~1,234");
await see("#listing", prefix + "44");

// Navigation keeps the selected prefix.
await click("nav", "Raft groups");
assert((await page.locator("#groups-title").boundingBox()).y < 100);
assert.equal((await page.locator("nav").boundingBox()).y, 0);
assert.match(page.url(), /#prefix=.+4$/);

// The table of groups gains a column for each new node.
const overview = await page.evaluate(() => request("/v1/cluster/overview"));
overview.nodes.push(...["n2", "n3", "n4"].map(id => ({ ...overview.nodes[0], id, connected: id !== "n3" })));
Object.assign(overview.groups[1], { replicas: ["n4", "n3", "n1"], leader: "n4" });
overview.move = { group: 0, target: "n2", copied_bytes: 1, bytes: 2, moves_left: 1, total_moves: 1 };
await page.route("**/overview", route => route.fulfill({ json: overview }));
await see("#group-columns", "n4");
assert.deepEqual(await page.locator(".replica").allInnerTexts(), [
  "n1", "n2", "n3", "n4",
  "leader", "incoming", "", "",
  "follower", "", "down", "leader"]);
await click("#groups", "follower");
await see("#transfer-status", "n1 is now the leader of group 1.");

await logIn("shop");
await see("#usage", /Only the prefixes that you may read/);
await click("#listing", "shop:cart");
await see("#value", "<i> \\xfe");
assert.equal((await listed()).length, 2);
assert.doesNotMatch(await page.textContent("main"), /secret|<b>/);
await click("#value", "Delete");
await page.locator("#value .down").waitFor();

await logIn("no-scan");
await page.locator("#usage .down").waitFor();
await search("shop:cart");
await click("#keys", "Open as a key");
await see("#value", "hash, 1 element · TTL: none");
await see("#state", "The node is up.");
await page.context().setOffline(true);
await see("#state", "n1 is unreachable.");

await browser.close();
assert.deepEqual(errors, []);
