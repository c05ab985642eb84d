// The browser's side of a test. `Browser::run` in cluster-tests/src/clients/browser.rs starts the scripts.
import assert from "node:assert/strict";
import { createInterface } from "node:readline";
import { setTimeout as pause } from "node:timers/promises";
import { chromium } from "playwright-core";

/** How long to wait for a condition, generous enough for a busy two-core machine. */
const TIMEOUT_MS = Number(process.env.BROWSER_TIMEOUT_MS ?? 120_000);

export const input = JSON.parse(process.env.INPUT);
const answers = createInterface({ input: process.stdin })[Symbol.asyncIterator]();

/** Asks the Rust test to do something, and returns its answer. */
export async function ask(...request) {
  console.log(JSON.stringify(request));
  const { value, done } = await answers.next();
  assert(!done, "the Rust test has ended");
  return JSON.parse(value);
}

/** Calls an operation as root. A refusal is returned as `{error: CODE}`. */
export const ecr = (operation, input = {}) => ask("ecr", operation, input);
export const flotilla = (operation, input = {}) => ask("flotilla", operation, input);

/** Repeats `check` until it no longer throws. */
export async function eventually(check) {
  for (const deadline = Date.now() + TIMEOUT_MS; ; await pause(50)) {
    try {
      return await check();
    } catch (error) {
      if (Date.now() > deadline) throw error;
    }
  }
}

/**
 * Runs the steps in order in one browser tab, and exits. Any step also fails on a dialog, a script error, a violation
 * of the content security policy, or a request to anything but the nodes and the identity provider.
 */
export async function run(steps) {
  // An emulated GPU would only cost time. Chromium's own services must not reach the network.
  const args = ["--disable-gpu", "--no-proxy-server", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"];
  // No page lives long enough to repay the optimising compilers.
  args.push("--js-flags=--no-turbofan --no-maglev");
  const browser = await chromium.launch({ executablePath: process.env.CHROMIUM, args });
  const context = await browser.newContext({
    baseURL: input.nodes[0],
    viewport: { width: 1440, height: 900 },
    permissions: ["clipboard-read", "clipboard-write"],
    reducedMotion: "reduce",
  });
  context.setDefaultTimeout(TIMEOUT_MS);
  const page = await context.newPage();
  const incidents = await watch(page);
  let exitCode = 0;
  for (const [name, step] of Object.entries(steps)) {
    const started = Date.now();
    try {
      await step(page);
      assert.deepEqual(incidents.splice(0), []);
      console.error(`ok after ${Date.now() - started} ms: ${name}`);
    } catch (error) {
      const shown = await page.locator("main").ariaSnapshot({ timeout: 5000 }).catch(() => "");
      console.error(`FAILED: ${name}\n${error.stack}\n${incidents.join("\n")}\nat ${page.url()}\n${shown}`);
      exitCode = 1;
      break;
    }
  }
  await browser.close();
  process.exit(exitCode);
}

async function watch(page) {
  const incidents = [];
  const note = (text) => incidents.push(`${page.url()}: ${text}`);
  await page.addInitScript(() => {
    addEventListener("securitypolicyviolation", (event) => console.error(`violates ${event.violatedDirective}`));
  });
  page.on("dialog", (dialog) => {
    note(`dialog: ${dialog.message()}`);
    dialog.dismiss();
  });
  page.on("pageerror", (error) => note(error.stack));
  page.on("console", (message) => {
    // Chromium also logs the status of a page that shows a refusal. The steps check those pages themselves.
    const isRefusal = /status of [45]\d\d/.test(message.text()) && message.location().url === page.url();
    if (message.type() === "error" && !isRefusal) note(`${message.text()} (${message.location().url})`);
  });
  page.on("request", (request) => {
    if (![...input.nodes, input.issuer].includes(new URL(request.url()).origin)) note(`request to ${request.url()}`);
  });
  return incidents;
}

export const field = (page, label) => page.getByLabel(label, { exact: true });
export const link = (scope, name) => scope.getByRole("link", { name, exact: true });
export const button = (scope, name) => scope.getByRole("button", { name, exact: true });
export const heading = (page, name) => page.getByRole("heading", { name, exact: true, level: 1 });
export const row = (page, text) => page.getByRole("row").filter({ hasText: text });
export const status = (page, text) => page.getByRole("status").filter({ hasText: text });

/** Clicks a link or button, and waits until the next page has loaded. */
export async function follow(target) {
  await Promise.all([target.page().waitForEvent("load"), target.click()]);
}

/** Opens a page of the main navigation, and then follows the links with these names in its content. */
export async function go(page, section, ...links) {
  await follow(link(page.getByRole("navigation", { name: "Main" }), section));
  for (const name of links) await follow(link(page.getByRole("main"), name));
}

/** Fills in fields by their labels. A checkbox or radio button takes a boolean, and the start of its label will do. */
export async function fill(page, values) {
  for (const [label, value] of Object.entries(values)) {
    if (typeof value === "boolean") await page.getByLabel(new RegExp(`^\\s*${label}`)).setChecked(value);
    else await field(page, label).fill(value);
  }
}

export async function submit(page, name, values = {}) {
  await fill(page, values);
  await follow(button(page, name));
}

/** Signs in, starting from the node's bare address. */
export async function signIn(page, key = input.root) {
  await page.goto("/");
  await submit(page, "Sign in", { "Access key ID": key.accessKeyId, "Secret access key": key.secretAccessKey });
  await button(page, "Sign out").waitFor();
}

/**
 * Opens the URLs `starts`, and one URL for each further path that links lead to. Calls `visit` with each response, and
 * returns the paths.
 */
export async function crawl(page, starts, visit) {
  const pathOf = (url) => url.split("?")[0];
  const [queue, paths] = [[...starts], new Set(starts.map(pathOf))];
  for (const url of queue) {
    const response = await page.goto(url);
    assert.equal(response.status(), 200, url);
    // The page fetches its slow parts later, and replaces the link to each.
    for (const part of await page.locator("[data-deferred]").all()) {
      const href = await part.getAttribute("data-deferred");
      await part.locator(`a[href="${href}"]`).waitFor({ state: "detached" });
      paths.add(pathOf(href));
    }
    await visit(response, url);
    const links = page.locator("a[href^='/console']");
    for (const href of await links.evaluateAll((all) => all.map((a) => a.getAttribute("href")))) {
      // The SBOM is a download.
      if (!paths.has(pathOf(href)) && pathOf(href) !== "/console/image/sbom") queue.push(href);
      paths.add(pathOf(href));
    }
  }
  return paths;
}
