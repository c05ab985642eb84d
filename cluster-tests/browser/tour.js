// Saves the screenshots of the README and of docs/console.md.
import { input, run, signIn } from "./harness.js";

/** Each picture's name, page, and height in pixels. */
const PICTURES = [
  ["overview", "/console?range=1h", 640],
  ["cache-rules", "/console/registry/cache-rules", 480],
  ["repository", "/console/repository?name=team/checkout", 560],
  ["findings", "/console/image/findings?name=docker-hub/library/nginx&tag=1.27", 560],
  ["explain", "/console/explain?image=team/checkout:v2.13.0", 640],
  ["cluster", "/console/cluster", 560],
];

await run({
  async "save the pictures"(page) {
    await signIn(page);
    for (const [name, url, height] of PICTURES) {
      await page.setViewportSize({ width: 1440, height });
      const response = await page.goto(url, { waitUntil: "networkidle" });
      if (!response.ok()) throw new Error(`${url} answered ${response.status()}`);
      await page.screenshot({ path: `${input.folder}/console-${name}.png`, caret: "initial" });
    }
  },
});
