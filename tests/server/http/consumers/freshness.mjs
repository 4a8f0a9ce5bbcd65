// Keeps /ui open while keys expire and requests fail. Arguments: the browser and the URL.
import assert from "node:assert/strict";
import { chromium } from "playwright-core";

const [executablePath, url] = process.argv.slice(2);
const browser = await chromium.launch({ executablePath, args: ["--no-proxy-server", "--disable-gpu"] });
const page = await browser.newPage({ viewport: { width: 500, height: 600 } });
const errors = [];
page.setDefaultTimeout(120_000);
page.on("pageerror", error => errors.push(error.message));
const find = (id, text) => page.locator(id).getByText(text, { exact: true }).first();
const see = (id, text) => find(id, text).waitFor();
const put = (key, body) => fetch(`${url}/v1/keys/${key}`, { method: "PUT", body });
const opacity = selector => page.locator(selector).first().evaluate(element => {
  let product = 1;
  for (; element; element = element.parentElement) product *= getComputedStyle(element).opacity;
  return product;
});

const json = String.raw`{"p":"C:\\d\x41"}`, longKey = "k".repeat(300);
await Promise.all([put("json", json), put("bytes", "\\\0"), put("brief", ""), put(longKey, "long")]);
await page.goto(`${url}/ui/`);
await see("#listing", "brief");
await see("#rate", "now");
await see("#prefixes", "Total");
assert.equal((await page.title()).replace("⚠ ", ""), "raftcache");

// A reload drops an expired key, and keeps the scroll position and the focus.
await page.locator("#prefixes").evaluate(table => table.scrollTo({ left: 50 }));
const prefixes = await page.$("#prefixes");
await find("#listing", "json").locator("..").press("Enter");
await see("#value", json);
await fetch(`${url}/v1/keys/brief/expire?ttl=1ms`, { method: "POST" });
await find("#listing", "brief").waitFor({ state: "detached" });
await prefixes.waitForElementState("hidden");
await see("#dialog", /^Loaded \d+ s ago$/);
await page.keyboard.press("Escape");
await page.locator("#listing :focus", { hasText: "json" }).waitFor();
assert.equal(await page.locator("#prefixes").evaluate(table => table.scrollLeft), 50);

await find("#listing", "bytes").click();
await see("#value", /is an unprintable byte/);
assert.equal(await page.textContent("#value pre"), "\\\\x00");
assert.equal(await page.textContent("#value mark"), "\\x00");
await page.keyboard.press("Escape");

// A list whose request hangs shows its age, and an error ends with its cause.
const hanging = Promise.withResolvers();
await page.route("**/v1/keys?*", hanging.resolve);
await see("#keys-age", /^Loaded \d+ s ago$/);
await (await hanging.promise).fulfill({ status: 503, json: { detail: "No leader." } });
await see("#keys", "Cannot list keys. No leader.");
await page.unroute("**/v1/keys?*");
await see("#listing", "json");
assert(await page.isHidden("#keys-age"));

await page.context().setOffline(true);
await see("#age", /^Last updated \d+ s ago$/);
for (const part of ["#nodes li", "#rate", "#groups", "#keys", "#fullest"]) {
  assert.equal(await opacity(part), 0.5, part);
}
assert.equal(await find("main", "now").count(), 0);
await page.context().setOffline(false);
await see("#rate", "now");
assert.equal(await opacity("#nodes li"), 1);

await page.fill("#key", longKey);
await page.press("#key", "Enter");
await find("#keys", "Open as a key").click();
await see("#value", "long");
assert.equal(await page.locator("#usage .down, #keys .down").count(), 1);

const overview = await (await fetch(`${url}/v1/cluster/overview`)).json();
const link = (node, peer, remedy) => ({
  code: "broken-link", severity: "warning", unhealthy: true, unsafe_to_stop: true, node, remedy,
  message: `The link between ${node} and ${peer} is broken`,
});
overview.problems = [link("n2", "n1", "Check"), link("n1", "n2", "Run `<b>`"), link("n2", "n3", "Check")];
await page.route("**/overview", route => route.fulfill({ json: overview }));
await see("#details", "Do not stop another node.");
await see("#problem-list code", "<b>");
assert.deepEqual(await page.locator("#problem-list li").allTextContents(), [
  "broken-link The link between n1 and n2 is broken. Run <b>.",
  "broken-link The link between n2 and n3 is broken. Check.",
]);

await browser.close();
assert.deepEqual(errors, []);
