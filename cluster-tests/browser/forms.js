// Uses every form as the user `admin`. Root checks the results through the API, and runs the commands that forms show.
import assert from "node:assert/strict";
import {
  ask, button, ecr, eventually, field, fill, flotilla, follow, go, input, link, row, run, signIn, status, submit,
} from "./harness.js";

const repositoryName = "team/app";
const policy = (statement) => {
  const Principal = { AWS: "arn:aws:iam::000000000000:user/admin" };
  return { Version: "2012-10-17", Statement: [{ Effect: "Allow", Principal, ...statement }] };
};

/** Asserts that the audit log has these actions of the browser's user. */
async function assertAudited(...actions) {
  await eventually(async () => {
    const { auditRecords } = await flotilla("ListAuditRecords", { principal: "user/admin", maxResults: 1000 });
    const done = auditRecords.filter((it) => it.outcome === "DONE").map((it) => it.action.split(":")[1]);
    assert.deepEqual(actions.filter((action) => !done.includes(action)), [], `audited: ${done}`);
  });
}

/** Submits `values`, and asserts that the form shows `reason` as the description of one field and keeps the input. */
async function assertRefused(page, name, values, label, reason) {
  await submit(page, name, values);
  const refused = field(page, label);
  assert.equal(await refused.getAttribute("aria-invalid"), "true");
  const description = page.locator(`#${await refused.getAttribute("aria-describedby")}`);
  assert.match(await description.getByRole("alert").innerText(), reason);
  for (const [label, value] of Object.entries(values)) {
    // A page never repeats a secret.
    const kept = label === "Access token" ? "" : value;
    if (typeof value === "string") assert.equal(await field(page, label).inputValue(), kept);
    else assert.equal(await page.getByLabel(new RegExp(`^\\s*${label}`)).isChecked(), value);
  }
}

/** Returns the form's command for its present input, by way of the copy button. */
async function copyCommand(page) {
  const box = page.getByRole("group").filter({ hasText: "Equivalent command" });
  await Promise.all([page.waitForResponse(() => true), box.getByText("Equivalent command").click()]);
  await box.locator("[aria-busy]").waitFor({ state: "detached" });
  await button(box, "Copy").click();
  await button(box, "Copied").waitFor();
  return page.evaluate(() => navigator.clipboard.readText());
}

/**
 * Fills in a form, runs its command, undoes that, and submits the form. Asserts that `read` returns the same after the
 * command as after the form, apart from times and random ids, and returns that.
 */
async function submitAndCompare(page, name, values, { read, undo, edit = (command) => command }) {
  const isStable = (key) => !/At$|Arn$/.test(key);
  const state = async () => JSON.parse(JSON.stringify(await read(), (key, it) => (isStable(key) ? it : undefined)));
  const before = await state();
  await fill(page, values);
  const command = edit(await copyCommand(page));
  await ask("bash", command);
  const byCommand = await state();
  assert.notDeepEqual(byCommand, before, command);
  await undo();
  assert.deepEqual(await state(), before);
  await submit(page, name);
  assert.deepEqual(await state(), byCommand, command);
  return byCommand;
}

async function confirm(page, opener, name, values) {
  await follow(opener);
  await submit(page, name, values);
}

await run({
  "sign in": (page) => signIn(page, input.admin),

  async "cache rule"(page) {
    const prefix = { ecrRepositoryPrefix: "hub" };
    const read = async () => (await ecr("DescribePullThroughCacheRules")).pullThroughCacheRules;
    await go(page, "Pull through cache", "Add rule");
    await follow(page.getByRole("link", { name: "Docker Hub" }));
    await field(page, "Credential").selectOption({ label: "New credential" });
    const login = { "User name": input.login.username, "Access token": input.login.accessToken };
    const label = "Cache repository prefix";
    await assertRefused(page, "Add rule", { ...login, [label]: "Hub!", "Name of the secret": "hub" }, label, /form/);
    const [rule] = await submitAndCompare(page, "Add rule", { ...login, [label]: "hub" }, {
      read,
      edit(command) {
        assert(!command.includes(input.login.accessToken), command);
        return command.replace("YOUR_TOKEN", input.login.accessToken);
      },
      async undo() {
        assert.equal((await ecr("ValidatePullThroughCacheRule", prefix)).isValid, true);
        await ecr("DeletePullThroughCacheRule", prefix);
        const secret = { SecretId: "ecr-pullthroughcache/hub", ForceDeleteWithoutRecovery: true };
        await ask("secrets", "DeleteSecret", secret);
      },
    });
    assert.equal(rule.upstreamRegistryUrl, "registry-1.docker.io");
    await submit(page, "Validate");
    await page.getByText("accepts the credential").waitFor();

    await follow(link(row(page, "hub"), "Edit"));
    await field(page, "Credential").selectOption({ label: "New credential" });
    const wrong = { ...login, "Access token": "wrong", "Name of the secret": "other" };
    await submit(page, "Save", { ...wrong, "Denied names": "evil/*" });
    assert.match((await read())[0].credentialArn, /pullthroughcache\/other/);
    assert.deepEqual((await flotilla("DescribeCacheRuleOptions")).cacheRuleOptions[0].deny, ["evil/*"]);
    await submit(page, "Validate");
    await page.getByText("could not be validated").waitFor();

    await confirm(page, link(row(page, "hub"), "Delete"), "Delete rule");
    assert.deepEqual(await read(), []);
    await assertAudited("CreateSecret", ...["Create", "Update", "Delete"].map((it) => `${it}PullThroughCacheRule`));
  },

  async "creation template"(page) {
    const read = async () => (await ecr("DescribeRepositoryCreationTemplates")).repositoryCreationTemplates;
    await go(page, "Repository creation templates", "Create template");
    const Description = `it's "$(touch injected)" \`touch injected\` \\ $HOME`;
    const values = { Prefix: "prod", Description, Immutable: true, Exceptions: "latest", "Scan on push": true };
    const label = "Lifecycle policy (JSON)";
    await assertRefused(page, "Create template", { ...values, [label]: "{" }, label, /\w/);
    const undo = () => ecr("DeleteRepositoryCreationTemplate", { prefix: "prod" });
    const [created] = await submitAndCompare(page, "Create template", { [label]: "" }, { read, undo });
    assert.deepEqual([created.description, created.imageTagMutability], [Description, "IMMUTABLE_WITH_EXCLUSION"]);

    // The `aws` command would replace this value with the content of the file, which the Rust test has created.
    await follow(link(row(page, "prod"), "Edit"));
    const [edited] = await submitAndCompare(page, "Save", { Description: "file://note.txt" }, {
      read,
      undo: () => ecr("UpdateRepositoryCreationTemplate", { prefix: "prod", description: Description }),
    });
    assert.deepEqual(edited, { ...created, description: "file://note.txt" });

    await confirm(page, link(row(page, "prod"), "Delete"), "Delete template");
    assert.deepEqual(await read(), []);
    await assertAudited(...["Create", "Update", "Delete"].map((it) => `${it}RepositoryCreationTemplate`));
  },

  async replication(page) {
    const read = async () => (await ecr("DescribeRegistry")).replicationConfiguration.rules;
    await go(page, "Replication", "Add rule");
    const label = "Repository prefixes";
    await assertRefused(page, "Add rule", { "us-east-1": true, [label]: "Prod!" }, label, /\w/);
    const undo = () => ecr("PutReplicationConfiguration", { replicationConfiguration: { rules: [] } });
    const [rule] = await submitAndCompare(page, "Add rule", { [label]: "prod/" }, { read, undo });
    assert.deepEqual([rule.destinations[0].region, rule.repositoryFilters[0].filter], ["us-east-1", "prod/"]);
    await confirm(page, link(row(page, "prod/"), "Edit"), "Save", { [label]: "a/, b/" });
    assert.deepEqual((await read())[0].repositoryFilters.map((it) => it.filter), ["a/", "b/"]);
    await confirm(page, link(row(page, "b/"), "Delete"), "Delete rule");
    assert.deepEqual(await read(), []);
    await assertAudited("PutReplicationConfiguration");
  },

  async scanning(page) {
    const read = async () => (await ecr("GetRegistryScanningConfiguration")).scanningConfiguration;
    const off = await read();
    await go(page, "Scanning");
    const label = "Or scan only these continuously";
    await assertRefused(page, "Save", { "Enhanced scanning": true, [label]: "Prod!" }, label, /\w/);
    const undo = () => ecr("PutRegistryScanningConfiguration", off);
    const { scanType, rules } = await submitAndCompare(page, "Save", { [label]: "prod/*" }, { read, undo });
    const repositoryFilters = [{ filter: "prod/*", filterType: "WILDCARD" }];
    assert.deepEqual([scanType, rules], ["ENHANCED", [{ scanFrequency: "CONTINUOUS_SCAN", repositoryFilters }]]);
    await submit(page, "Save", { "Or scan only these on push": "dev/*" });
    assert.equal((await read()).rules.length, 2);
    await confirm(page, link(page, "Turn off"), "Turn off");
    assert.deepEqual(await read(), off);
    await assertAudited("PutRegistryScanningConfiguration");
  },

  async "registry permissions"(page) {
    const read = () => ecr("GetRegistryPolicy");
    const [label, text] = ["Policy (JSON)", (Action) => JSON.stringify(policy({ Action, Resource: "*" }))];
    await go(page, "Permissions");
    await assertRefused(page, "Save policy", { [label]: "{]" }, label, /\w/);
    const undo = () => ecr("DeleteRegistryPolicy");
    await submitAndCompare(page, "Save policy", { [label]: text("ecr:CreateRepository") }, { read, undo });
    await submit(page, "Save policy", { [label]: text("ecr:ReplicateImage") });
    assert.deepEqual(JSON.parse((await read()).policyText), JSON.parse(text("ecr:ReplicateImage")));
    await confirm(page, link(page, "Delete policy"), "Delete policy");
    assert.deepEqual(await read(), { error: "RegistryPolicyNotFoundException" });
    await assertAudited("PutRegistryPolicy", "DeleteRegistryPolicy");
  },

  async "repository and its settings"(page) {
    const resourceArn = `arn:aws:ecr:us-east-1:000000000000:repository/${repositoryName}`;
    const read = async () => ({
      ...(await ecr("DescribeRepositories")).repositories[0],
      ...(await ecr("ListTagsForResource", { resourceArn })),
    });
    const summary = (it) => [it.imageTagMutability, it.imageScanningConfiguration.scanOnPush, it.tags];
    await go(page, "Repositories", "Create repository");
    const [label, values] = ["Repository name", { Immutable: true, "Scan on push": true, "Resource tags": "a = 1" }];
    await assertRefused(page, "Create repository", { ...values, [label]: "Team App" }, label, /form/);
    const undo = () => ecr("DeleteRepository", { repositoryName });
    const created = await submitAndCompare(page, "Create repository", { [label]: repositoryName }, { read, undo });
    assert.deepEqual(summary(created), ["IMMUTABLE", true, [{ Key: "a", Value: "1" }]]);
    await go(page, "Repositories", "Create repository");
    await assertRefused(page, "Create repository", { [label]: repositoryName }, label, /already exists/);

    await go(page, "Repositories", repositoryName, "Settings");
    await submit(page, "Save", { Mutable: true, "Scan on push": false, "Resource tags": "b = 2" });
    assert.deepEqual(summary(await read()), ["MUTABLE", false, [{ Key: "b", Value: "2" }]]);
    await assertAudited("CreateRepository", "PutImageTagMutability", "PutImageScanningConfiguration");
    await assertAudited("TagResource", "UntagResource");
  },

  async "repository permissions"(page) {
    const read = () => ecr("GetRepositoryPolicy", { repositoryName });
    const label = "Policy (JSON)";
    await go(page, "Repositories", repositoryName, "Permissions");
    await assertRefused(page, "Save policy", { [label]: "[]" }, label, /\w/);
    for (const Action of ["ecr:BatchGetImage", "ecr:ListImages"]) {
      await submit(page, "Save policy", { [label]: JSON.stringify(policy({ Action })) });
      assert.deepEqual(JSON.parse((await read()).policyText), policy({ Action }));
    }
    await confirm(page, link(page, "Delete policy"), "Delete policy");
    assert.deepEqual(await read(), { error: "RepositoryPolicyNotFoundException" });
    await assertAudited("SetRepositoryPolicy", "DeleteRepositoryPolicy");
  },

  async "lifecycle policy"(page) {
    await ask("push", repositoryName, ["v1", "v2", "v3"]);
    const read = () => ecr("GetLifecyclePolicy", { repositoryName });
    const keep = (countNumber) => {
      const selection = { tagStatus: "any", countType: "imageCountMoreThan", countNumber };
      return { rules: [{ rulePriority: 1, selection, action: { type: "expire" } }] };
    };
    const label = "Lifecycle policy (JSON)";
    await go(page, "Repositories", repositoryName, "Lifecycle policy", "Add rule");
    assert.equal(await field(page, "Patterns or prefixes").isVisible(), false);
    const tagged = { "Tagged, by wildcard": true, "Patterns or prefixes": "v*", "Image count": true };
    await submit(page, "Preview", { ...tagged, "Number of days or images": "1" });
    assert.equal(await row(page, "by rule").count(), 2);
    await submit(page, "Add rule");
    await confirm(page, link(row(page, "v*"), "Delete"), "Delete rule");
    await follow(link(page, "Edit JSON"));
    await assertRefused(page, "Preview", { [label]: JSON.stringify(keep(0)) }, label, /\w/);
    await submit(page, "Preview", { [label]: JSON.stringify(keep(2)) });
    assert.match((await row(page, "Expire").allInnerTexts()).join("|"), /^[^|]*\bv1\b[^|]*$/);
    assert.deepEqual(await read(), { error: "LifecyclePolicyNotFoundException" });
    for (const count of [10, 20]) {
      await submit(page, "Save policy", { [label]: JSON.stringify(keep(count)) });
      assert.deepEqual(JSON.parse((await read()).lifecyclePolicyText), keep(count));
    }
    await confirm(page, link(page, "Delete policy"), "Delete policy");
    assert.deepEqual(await read(), { error: "LifecyclePolicyNotFoundException" });
    await assertAudited("PutLifecyclePolicy", "DeleteLifecyclePolicy");
  },

  async "block and unblock an image"(page) {
    const read = async () => (await flotilla("ListBlockedImages")).blockedImages.map((it) => [it.image, it.reason]);
    await go(page, "Repositories", repositoryName, "v1", "Block");
    await assertRefused(page, "Block image", { Reason: "" }, "Reason", /\w/);
    const imageDigest = new URL(page.url()).searchParams.get("digest");
    const undo = () => flotilla("UnblockImage", { repositoryName, imageDigest });
    const Reason = "--it's $(touch injected)";
    const [[, reason]] = await submitAndCompare(page, "Block image", { Reason }, { read, undo });
    assert.equal(reason, Reason);
    await page.getByText(Reason).waitFor();
    await go(page, "Repositories", repositoryName);
    assert.match(await row(page, "Blocked").innerText(), /^v1\b/);
    await go(page, "Repositories", "Blocked images", "Unblock");
    await submit(page, "Unblock");
    assert.deepEqual(await read(), []);
    await assertAudited("BlockImage", "UnblockImage");
  },

  async "delete an image and the repository"(page) {
    await go(page, "Repositories", repositoryName, "v2", "Delete");
    await submit(page, "Delete image");
    const { imageIds } = await ecr("ListImages", { repositoryName });
    assert.deepEqual(imageIds.map((it) => it.imageTag).sort(), ["v1", "v3"]);
    await go(page, "Repositories", repositoryName, "Settings", "Delete repository");
    const label = "Also delete its images";
    await assertRefused(page, "Delete repository", {}, label, /images/);
    await submit(page, "Delete repository", { [label]: true });
    await status(page, "Deleted").waitFor();
    assert.deepEqual((await ecr("DescribeRepositories")).repositories, []);
    await assertAudited("BatchDeleteImage", "DeleteRepository");
  },
});
