// Sets up an empty cluster of three nodes by clicks alone, and then takes away its majority.
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { gunzipSync } from "node:zlib";
import {
  ask, button, crawl, ecr, field, follow, go, heading, input, link, row, run, signIn, status, submit,
} from "./harness.js";

const repository = "docker-hub/library/app";

await run({
  async "sign in"(page) {
    await page.goto("/");
    await heading(page, "Sign in").waitFor();
    await signIn(page);
    await page.getByRole("heading", { name: "Next step: cache a registry" }).waitFor();
  },

  async "add a Docker Hub rule from its preset"(page) {
    await follow(link(page, "Add rule"));
    await follow(page.getByRole("link", { name: "Docker Hub" }));
    await submit(page, "Add rule");
    await row(page, "registry-1.docker.io").waitFor();
  },

  async "add a creation template"(page) {
    await go(page, "Repository creation templates", "Create template");
    await submit(page, "Create template", { Prefix: "docker-hub", "Resource tags": "owner = platform" });
    await row(page, "docker-hub").waitFor();
  },

  async "turn on scanning"(page) {
    await go(page, "Scanning");
    await submit(page, "Save", { "Scan all repositories on push": true });
    await status(page, "saved").waitFor();
  },

  async "add a replication rule"(page) {
    await go(page, "Replication", "Add rule");
    await submit(page, "Add rule", { "eu-west-1": true });
    await row(page, "All repositories").waitFor();
  },

  async "after docker pull, the repository appears with its findings and replication"(page) {
    await go(page, "Repositories");
    await page.getByText("There are no repositories yet").waitFor();
    await ask("docker pull", `${repository}:latest`);
    await follow(link(page, repository));
    await row(page, "latest").filter({ hasText: "1 critical" }).filter({ hasText: "eu-west-1: complete" }).waitFor();
    await follow(link(page, "Settings"));
    assert.equal(await field(page, "Resource tags").inputValue(), "owner = platform");
    await go(page, "Findings", `${repository}:latest`);
    await row(page, "CVE-2023-4911").filter({ hasText: "2.36-9+deb12u3" }).waitFor();
  },

  async "a second scan is refused, and the first one's SBOM can be saved"(page) {
    await follow(link(page, "Scan now"));
    await submit(page, "Start scan");
    assert.match(await page.getByRole("alert").innerText(), /scan quota/);
    await follow(link(page, "Cancel"));
    const [file] = await Promise.all([page.waitForEvent("download"), link(page, "Download the scan's SBOM").click()]);
    const { components } = JSON.parse(gunzipSync(readFileSync(await file.path())));
    assert(components.some((it) => it.name === "libc6"));
  },

  async "the session works on another node"(page) {
    await page.goto(`${input.nodes[2]}/console/repositories`);
    await page.getByText("on n3").waitFor();
    await link(page, repository).waitFor();
  },

  async "without a majority, a banner appears"(page) {
    await page.goto("/console/repositories");
    assert.equal(await status(page, "Changes are not possible").count(), 0);
    await ask("kill the other nodes");
    await status(page, "Changes are not possible").waitFor();
  },

  async "without a majority, every page can be read"(page) {
    const starts = ["/console", `/console/explain?image=${repository}:latest`, "/console/findings?id=CVE-2023-4911"];
    const paths = await crawl(page, starts, async (_, url) => {
      assert.equal(await status(page, "Changes are not possible").count(), 1, url);
    });
    assert(paths.has("/console/image/findings") && paths.has("/console/repository/lifecycle"), [...paths].join(" "));
  },

  async "without a majority, a change is refused and its input stays"(page) {
    await go(page, "Repositories", "Create repository");
    await submit(page, "Create repository", { "Repository name": "team/late" });
    assert.match(await page.getByRole("alert").innerText(), /Nothing was changed/);
    assert.equal(await field(page, "Repository name").inputValue(), "team/late");
    const { repositories } = await ecr("DescribeRepositories");
    assert(repositories.every((it) => it.repositoryName !== "team/late"));
  },

  async "without a majority, a user can sign out and in"(page) {
    await follow(button(page, "Sign out"));
    await status(page, "could not record").waitFor();
    await signIn(page);
  },
});
