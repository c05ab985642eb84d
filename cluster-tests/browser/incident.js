// An operator handles an incident by clicks alone. After the sign-in, no step opens an address.
import assert from "node:assert/strict";
import { ask, eventually, follow, go, input, link, row, run, signIn, submit } from "./harness.js";

const main = (page) => page.getByRole("main");

await run({
  async "the overview names the critical findings and the missing backup"(page) {
    await signIn(page);
    const text = await main(page).innerText();
    assert.match(text, /critical findings in docker-hub\/library\/app, team\/orders/);
    assert.match(text, /No backup is recorded/);
  },

  async "the refused pull leads to its explanation, and that to the gate"(page) {
    await go(page, "Pulls", "Failed only");
    const refused = row(page, `${input.repository}:1`);
    assert.match(await refused.innerText(), /anonymous[^]*127\.0\.0\.1/);
    await follow(link(refused, "Explain"));
    assert.match(await row(page, "Fails").innerText(), /CVE-2023-4911/);
    assert.doesNotMatch(await main(page).innerText(), /flotilla [a-z]/);
    await follow(link(page, "Open gate"));
    assert.match(await main(page).innerText(), /docker-hub\//);
    await page.goBack();
  },

  async "the image's package leads to the other images, and to where they run"(page) {
    await follow(link(page, "Open image"));
    await follow(link(main(page), "Findings"));
    await follow(link(row(page, "CVE-2023-4911"), "libc6"));
    // An image's list of packages is stored a moment after its findings.
    await eventually(async () => {
      await page.reload();
      assert.match(await main(page).innerText(), /3 images searched/);
    });
    assert.match(await row(page, "team/orders").innerText(), /prod: shop\/Deployment\/orders/);
    assert.equal(await row(page, "team/small").count(), 0);
  },

  async "the fixed image is warmed, and the page shows it spread without a reload"(page) {
    const name = `${input.repository}:2`;
    await go(page, "Rollouts", "Warm an image");
    await submit(page, "Warm image", { Image: name });
    const card = page.locator(".card").filter({ has: page.getByRole("heading", { name, exact: true }) });
    const lane = (machines) => card.locator(".lane").filter({ has: page.getByRole("heading", { name: machines }) });
    await lane("1 node").getByText("1 done").first().waitFor();
    await ask("deploy", 0);
    await lane("1 agent").getByText("1 done").first().waitFor();
    await ask("deploy", 1);
    await ask("deploy", 2);
    await lane("3 agents").getByText("3 done").first().waitFor();
  },
});
