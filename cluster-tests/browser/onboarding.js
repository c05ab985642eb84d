// Onboards a team by clicks alone, and follows its robot's image until a member finds who pulled it.
import assert from "node:assert/strict";
import { ask, button, follow, go, heading, link, row, run, submit } from "./harness.js";

const main = (page) => page.getByRole("main");

/** Signs in through the identity provider, as in a browser that has never been there. */
async function signOn(page, account) {
  await page.context().clearCookies();
  await page.goto("/");
  await follow(link(page, "Sign in with single sign-on"));
  await submit(page, "Sign in", { Account: account });
  await button(page, "Sign out").waitFor();
  assert.match(await page.getByRole("banner").innerText(), new RegExp(`${account}@example\\.com`));
}

await run({
  async "an administrator signs in through the identity provider"(page) {
    await signOn(page, "admin");
    await heading(page, "Overview").waitFor();
  },

  async "the administrator onboards a team, and its robot signs in with the command that the page shows"(page) {
    await go(page, "Teams", "Onboard a team");
    const team = { Prefix: "shop", "Writer groups": "shop-developers", Quota: "1 MiB", "Create a CI robot": true };
    await submit(page, "Onboard team", team);
    await heading(page, "Team shop").waitFor();
    assert.match(await ask("bash", await page.locator(".command pre").innerText()), /Login Succeeded/);
  },

  async "the robot pushes and pulls below its prefix, and nowhere else"() {
    assert.equal(await ask("docker push", "shop/cart:v1", 600), null);
    await ask("docker pull", "shop/cart:v1");
    assert.match(await ask("docker push", "shop-rival/cart:v2", 1), /denied/);
  },

  async "a member signs in, and sees only the team's prefix"(page) {
    await go(page, "Repositories");
    await link(page, "shop-rival/cart").waitFor();
    await signOn(page, "member");
    await heading(page, "Repositories").waitFor();
    const names = main(page).getByRole("table").getByRole("link", { name: "/" });
    assert.deepEqual(await names.allInnerTexts(), ["shop/", "shop/cart"]);
    assert.equal(await link(page, "Audit log").count(), 0);
  },

  async "the member finds who pulled the image"(page) {
    for (const name of ["shop/cart", "v1", "Pulls"]) await follow(link(main(page), name));
    await row(page, "user/shop-ci").filter({ hasText: "127.0.0.1" }).filter({ hasText: "download" }).waitFor();
    await go(page, "Pulls");
    assert.doesNotMatch(await main(page).innerText(), /shop-rival/);
  },

  async "a push beyond the quota is refused readably, and pulls go on"() {
    assert.match(await ask("docker push", "shop/cart:v2", 600), /quota.*shop\/.*1 MiB/s);
    await ask("docker pull", "shop/cart:v1");
  },

  async "the audit log names the person who onboarded the team"(page) {
    await signOn(page, "admin");
    await go(page, "Audit log");
    await row(page, "admin@example.com").filter({ hasText: "shop-ci" }).first().waitFor();
  },
});
