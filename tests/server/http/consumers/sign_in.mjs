// Signs in to /docs and /ui. Arguments: the browser, the URL, the password of "default", and the
// name and password of another user.
import assert from "node:assert/strict";
import { chromium } from "playwright-core";

const [executablePath, url, password, username, userPassword] = process.argv.slice(2);
const browser = await chromium.launch({ executablePath, args: ["--no-proxy-server", "--disable-gpu"] });
const page = await browser.newPage({ viewport: { width: 700, height: 800 } });
const errors = [];
page.setDefaultTimeout(120_000);
page.on("pageerror", error => errors.push(error.message));
const see = (selector, text) => page.locator(selector).getByText(text).first().waitFor();

// Answer the browser's password prompts.
let answer = { response: "CancelAuth" }, prompts = 0;
const devtools = await page.context().newCDPSession(page);
devtools.on("Fetch.requestPaused", ({ requestId }) =>
  devtools.send("Fetch.continueRequest", { requestId }).catch(() => "the page has moved on"));
devtools.on("Fetch.authRequired", ({ requestId }) => {
  prompts++;
  devtools.send("Fetch.continueWithAuth", { requestId, authChallengeResponse: answer });
});
await devtools.send("Fetch.enable", { handleAuthRequests: true });

for (const path of ["/ui", "/docs"]) {
  await page.goto(url + path);
  assert.match(await page.innerText("body"), /^Authentication is required. Reload .* user default.$/);
}
answer = { response: "ProvideCredentials", username: "default", password };
await page.goto(`${url}/docs/`);
prompts = 0;

// Executes an operation, and returns the response once it matches `expected`.
async function execute(name, expected, fields = {}) {
  const block = page.locator(`.opblock[id$=-${name}]`);
  const click = selector => block.locator(selector).dispatchEvent("click");
  if (!await block.locator(".execute").count()) {
    await click(".opblock-summary-control");
    await click(".try-out__btn");
  }
  for (const [field, text] of Object.entries(fields)) {
    await block.locator(`input[placeholder=${field}]`).fill(text);
    await page.waitForFunction(text => JSON.stringify(ui.getState().get("spec").get("meta")).includes(text), text);
  }
  await click(".execute");
  return block.locator(".live-responses-table .response", { hasText: expected }).innerText();
}

const forms = page.locator(".auth-container");
for (const [form, field, prefix] of [[forms.first(), "password", ""], [forms.last(), "text", `${username}:`]]) {
  await page.locator("button.authorize").click();
  if (!prefix) await form.locator("[name=username]").fill(username);
  await form.locator(`[type=${field}]`).fill(`${prefix}wrong`);
  await form.locator("button.authorize").click();
  await form.getByText("password is invalid").waitFor();
  assert.equal(await form.getByText("Authorized").count(), 0);
  await form.locator(`[type=${field}]`).fill(prefix + userPassword);
  await form.locator("button.authorize").click();
  await form.getByText("Authorized").waitFor();
  assert.equal(await page.getByText("password is invalid").count(), 0);
  await page.locator(".close-modal").click();
  await execute(prefix ? "deleteKey" : "putKey", /^\s*403/);  // "default" may write
  await page.locator("button.authorize").click();
  await form.getByText("Logout").click();
  await page.locator(".close-modal").click();
}

assert.equal(prompts, 0);
await execute("putKey", /Add quotes/, { "If-Match": "17" });

// The browser revalidates its copy of a value, and takes the TTL from the 304.
const send = (path, options) => page.evaluate(async ([path, options]) =>
  Object.fromEntries((await fetch(path, options)).headers), [path, options]);
await send("/v1/keys/k?ttl=1h", { method: "PUT" });
const first = await send("/v1/keys/k");
await page.waitForTimeout(100);
assert(Number((await send("/v1/keys/k"))["raftcache-ttl-ms"]) < Number(first["raftcache-ttl-ms"]));

await page.goto(`${url}/ui?from=bookmark`);
await see("#keys", "Page 1");
prompts = 0;
const body = JSON.stringify(["ACL", "SETUSER", "default", "resetpass", ">changed"]);
await send("/v1/commands", { method: "POST", body, headers: { "Content-Type": "application/json" } });
await see("#state", /You are signed out.*user default/s);
const requests = [];
await see("#age", /Last updated/);
page.on("request", request => requests.push(request.url()));
await see("#keys-age", /Loaded/);
assert.deepEqual([prompts, requests], [0, []]);
answer.password = "changed";
await page.reload();
await see("#keys", "Page 1");

await browser.close();
assert.deepEqual(errors, []);
