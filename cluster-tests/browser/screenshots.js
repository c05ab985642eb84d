// Saves a picture of every page, in light and dark, wide and narrow.
import { rmSync } from "node:fs";
import { crawl, input, link, run, signIn } from "./harness.js";

const repositoryName = "team/checkout";

async function shoot(page, name) {
  for (const width of [400, 1440]) {
    await page.setViewportSize({ width, height: 900 });
    for (const colorScheme of ["dark", "light"]) {
      await page.emulateMedia({ colorScheme });
      // Hiding the caret would need a style sheet, which the pages' policy forbids.
      const path = `${input.folder}/${name}-${colorScheme}-${width}.png`;
      await page.screenshot({ path, fullPage: true, caret: "initial" });
    }
  }
}

await run({
  async "save the pictures"(page) {
    rmSync(input.folder, { recursive: true, force: true });
    await page.goto("/");
    await shoot(page, "sign-in");
    await signIn(page);
    const index = `/console/image?name=${repositoryName}&tag=v2.14.0`;
    await page.goto(index);
    const names = {
      [`/console/repository?name=${repositoryName}`]: "repository",
      [index]: "image-index",
      [await link(page, "linux/amd64").getAttribute("href")]: "image",
      [`/console/image?name=${repositoryName}&tag=v2.13.0`]: "image-blocked",
      "/console/image/findings?name=docker-hub/library/nginx&tag=1.27": "image-findings",
      "/console": "overview",
      "/console/findings": "findings",
      "/console/findings?id=CVE-2024-5535": "findings-search",
      "/console/registry/cache-rules/create": "registry-cache-rules-presets",
      "/console/registry/cache-rules/create?upstream=docker-hub": "registry-cache-rules-create",
      "/console/explain?image=docker-hub/library/nginx:1.27": "explain",
    };
    const nameOf = (url) => names[url] ?? url.split("?")[0].replace("/console/", "").replaceAll("/", "-");
    await crawl(page, Object.keys(names), (_, url) => shoot(page, nameOf(url)));
  },
});
