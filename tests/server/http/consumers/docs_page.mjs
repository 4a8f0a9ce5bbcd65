// Executes every operation of /docs with its prefilled values, and prints the responses as JSON.
// Arguments: the browser, the URL, and optionally the password of the user "default".
// With a password, the page is loaded as "reader", who may not access any key.
import { chromium } from "playwright-core";

const [executablePath, url, password] = process.argv.slice(2);
const args = ["--host-resolver-rules=MAP cache.internal 127.0.0.1", "--no-proxy-server"];
const browser = await chromium.launch({ executablePath, args: [...args, "--disable-gpu"] });
const page = await browser.newPage({ viewport: { width: 700, height: 800 } });
const errors = [], responses = {};
page.setDefaultTimeout(120_000);
page.on("pageerror", error => errors.push(error.message));
await page.goto(`${password ? url.replace("//", "//reader:reader@") : url}/docs`);
await page.locator(".opblock").first().waitFor();

if (password) {
  await page.locator("button.authorize").click();
  await page.locator("input[name=username]").fill("default");
  await page.locator("input[name=password]").fill(password);
  await page.locator(".modal-ux button.authorize").first().click();
  await page.locator(".close-modal").click();
}

for (const block of await page.locator(".opblock").all()) {
  const name = (await block.getAttribute("id")).split("-").pop();
  const click = selector => block.locator(selector).dispatchEvent("click");
  await click(".opblock-summary-control");
  await click(".try-out__btn");
  await click(".execute");
  const response = block.locator(".live-responses-table .response, .validation-errors");
  // The page displays a binary value after the rest of the response.
  if (name === "getKey") await response.getByText("hello").waitFor();
  responses[name] = (await response.innerText()).trim();
  await click(".opblock-summary-control");
}
await browser.close();
console.log(JSON.stringify({ errors, responses }));
