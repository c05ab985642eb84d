// Opens every page of a registry in which all free text is `input.markup`, and checks its accessibility.
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { button, crawl, ecr, field, fill, heading, input, link, run, status, submit } from "./harness.js";

const AXE = readFileSync(new URL(import.meta.resolve("axe-core/axe.min.js")), "utf8");
const { markup, repository, digest } = input;
const image = `name=${repository}&digest=${digest}`;
const encoded = encodeURIComponent(markup);

/** The pages that must show the markup as text, each with the least number of places. */
const SHOWS_MARKUP = {
  [`/console/image?${image}`]: 8,
  [`/console/image/manifest?${image}`]: 2,
  [`/console/image/findings?${image}`]: 1,
  "/console/repositories/blocks": 1,
  "/console/registry/templates": 1,
  "/console/registry/gates": 1,
  "/console/registry/signing/profiles/show?name=revoked": 1,
};

/** Returns the serious and critical findings of axe-core, and whether the page scrolls sideways. */
async function barriers(page) {
  const found = [];
  await page.evaluate(AXE);
  for (const [colorScheme, width] of [["dark", 400], ["light", 1440]]) {
    await page.emulateMedia({ colorScheme });
    await page.setViewportSize({ width, height: 900 });
    const options = { preload: false, resultTypes: ["violations"], reporter: "no-passes" };
    const violations = await page.evaluate(async (options) => (await window.axe.run(options)).violations, options);
    for (const { id, nodes } of violations.filter((it) => ["serious", "critical"].includes(it.impact))) {
      found.push(`${page.url()}, ${colorScheme}: ${id}: ${nodes[0].html.slice(0, 200)}: ${nodes[0].failureSummary}`);
    }
    const needed = await page.evaluate(() => document.documentElement.scrollWidth);
    if (needed > width) found.push(`${page.url()} needs ${needed} px of ${width}`);
  }
  return found;
}

async function assertNoInjection(page) {
  assert.equal(await page.locator("#injected, body script, [onerror], [href^='javascript' i]").count(), 0, page.url());
}

/** Presses Tab until `target` has the focus. */
async function tabTo(target) {
  for (let presses = 0; !(await target.evaluate((element) => element === document.activeElement)); presses++) {
    assert(presses < 50, `Tab does not reach ${target}`);
    await target.page().keyboard.press("Tab");
  }
  assert.notEqual(await target.evaluate((element) => getComputedStyle(element).outlineStyle), "none", `${target}`);
}

const enter = (page) => Promise.all([page.waitForEvent("load"), page.keyboard.press("Enter")]);

await run({
  async "axe-core finds a barrier"(page) {
    await page.goto("/");
    await page.evaluate(() => document.querySelector("main").append(document.createElement("button")));
    assert.match((await barriers(page)).join(), /button-name/);
  },

  async "a link signs in once, and needs a click if there is a session"(page) {
    await page.goto(input.link, { waitUntil: "commit" });
    await heading(page, "Overview").waitFor();
    await page.goto(input.link);
    await submit(page, "Sign in");
    assert.match(await page.getByRole("alert").innerText(), /already/);
    await page.context().clearCookies();
  },

  async "a refused sign-in is accessible and keeps markup as text"(page) {
    await submit(page, "Sign in", { "Access key ID": markup, "Secret access key": "wrong" });
    assert.equal(await field(page, "Access key ID").inputValue(), markup);
    await assertNoInjection(page);
    assert.deepEqual(await barriers(page), []);
  },

  async "sign in and create a repository by keyboard, on a narrow screen"(page) {
    await page.setViewportSize({ width: 400, height: 900 });
    await page.goto("/");
    for (const [label, text] of [["Access key ID", "accessKeyId"], ["Secret access key", "secretAccessKey"]]) {
      await tabTo(field(page, label));
      await page.keyboard.type(input.root[text]);
    }
    await enter(page);
    await tabTo(button(page, "Menu"));
    await page.keyboard.press("Enter");
    for (const name of ["Repositories", "Create repository"]) {
      await tabTo(link(page, name));
      await enter(page);
    }
    await tabTo(field(page, "Repository name"));
    await page.keyboard.type("typed");
    await page.keyboard.press("Tab");
    await page.keyboard.press("ArrowDown");
    await tabTo(button(page, "Create repository"));
    await enter(page);
    await status(page, "Created").waitFor();
    const { repositories } = await ecr("DescribeRepositories", { repositoryNames: ["typed"] });
    assert.equal(repositories[0].imageTagMutability, "IMMUTABLE");
    await page.setViewportSize({ width: 1440, height: 900 });
  },

  async "search boxes and forms keep markup as text"(page) {
    for (const [url, label, name] of [
      ["/console/repositories", "Search repositories", "Search"],
      [`/console/repository?name=${repository}`, "Search images", "Search"],
      [`/console/image/findings?${image}`, "Filter findings", "Filter"],
      ["/console/findings", "Search by CVE", "Search"],
      ["/console/findings/packages", "Package", "Search"],
      ["/console/audit", "Principal", "Filter"],
      ["/console/explain", "Image name", "Explain"],
      ["/console/registry/permissions", "Policy (JSON)", "Save policy"],
    ]) {
      await page.goto(url);
      await submit(page, name, { [label]: markup });
      assert.equal(await field(page, label).inputValue(), markup, url);
      await assertNoInjection(page);
    }
    assert.deepEqual(await barriers(page), [], "a form with a refusal");
    await fill(page, { "Policy (JSON)": `${markup}, typed later` });
    await page.getByText("Equivalent command").click();
    await page.getByRole("group").filter({ hasText: "typed later" }).waitFor();
    await assertNoInjection(page);
    for (const path of ["repository?name", "repositories/unblock?image", "registry/templates/delete?prefix", "?done"]) {
      await page.goto(`/console/${path}=${encoded}`);
      await assertNoInjection(page);
    }
    await page.goto(`/console/repository/settings?name=${repository}`);
    assert.equal(await field(page, "Resource tags").inputValue(), `note = ${markup}`);
  },

  async "every page is accessible, fits a narrow screen, and keeps markup as text"(page) {
    const starts = [
      ...Object.keys(SHOWS_MARKUP),
      `/console/image?name=${repository}&tag=latest`,
      `/console/explain?image=${repository}@${digest}`,
      "/console/registry/signing/profiles/show?name=release",
      "/console/findings",
      "/console/findings?id=CVE-2023-4911",
      "/console/findings/packages?package=libc6",
      "/console/findings/scan?package=libc6",
      "/console/registry/cache-rules/create",
      "/console/registry/cache-rules/create?upstream=quay",
    ];
    const found = [];
    const paths = await crawl(page, starts, async (_, url) => {
      const shown = (await page.getByRole("main").innerText()).split(markup).length - 1;
      assert(shown >= (SHOWS_MARKUP[url] ?? 0), `${url} shows the markup ${shown} times`);
      await assertNoInjection(page);
      found.push(...(await barriers(page)));
    });
    assert.deepEqual(found, []);

    const source = readFileSync(new URL("../../node/console/src/routes.rs", import.meta.url), "utf8");
    const routes = [...source.matchAll(/"(\/[a-z/-]+)"(?= =>| \|)/g)].map(([, path]) => `/console${path}`);
    assert(routes.length > 30, `${routes}`);
    const others = routes.filter((route) => !paths.has(route));
    const signIn = ["callback", "link", "sign-in", "sign-out", "sso"].map((path) => `/console/${path}`);
    assert.deepEqual([...new Set(others)].sort(), signIn);
  },
});
