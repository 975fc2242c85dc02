// Uses the manual's site in Chromium, for TestSiteInBrowser: node site.js CHROMIUM ADDRESS...
"use strict";

const assert = require("node:assert/strict");
const { chromium } = require("playwright-core");

/** @typedef {import("playwright-core").Page} Page */

// What a newcomer might type for an everyday question, and the page that answers it.
const searches = {
  "firewall ports": "reference/ports",
  "upgrade": "operate/upgrade",
  "certificate lifetime": "identities/machines",
  "retire a machine": "operate/agents",
  "tls.crt": "identities/pods",
  "EKS": "install/kubernetes",
  "backup": "operate/backup",
  "leaked key": "fix/stolen-key",
  "rotate root": "operate/rotation",
  "allow deny": "access/intentions",
  "egress": "access/mesh",
  "secret environment variable": "secrets/secrets",
  "secret rollback": "secrets/secrets",
  "SSO": "admin/login",
  "audit": "admin/audit",
  "replace dead server": "operate/cluster",
  "all members are down": "fix/members-down",
  "memory disk": "install/sizing",
  "workload gets no certificate": "fix/troubleshooting",
  "Grafana": "operate/monitoring",
  "maximum size": "reference/limits",
  "nginx virtual machine": "consumers/nginx",
  "GitHub Actions": "identities/github-actions",
  "locked out": "fix/locked-out",
  "debug logging": "fix/debug-logging",
  "zero trust": "admin/zero-trust",
};

/**
 * Returns the addresses of the pages that a search finds, the best first.
 * @param {Page} page
 * @param {string} words
 */
async function search(page, words) {
  const field = page.getByRole("textbox", { name: "Search" });
  const results = page.locator(".md-search-result__item > a:first-child");
  await field.fill("");
  await field.press("End");
  await page.getByText("Type to start searching").waitFor();
  await field.fill(words);
  await field.press("End"); // the search reacts to keys
  await page.getByText(/matching document/).waitFor();
  return Promise.all((await results.all()).map(async (link) => (await link.getAttribute("href")) ?? ""));
}

/**
 * @param {Page} page
 * @param {string} site
 */
async function trySite(page, site) {
  page.on("request", (request) => assert.ok(request.url().startsWith(site), `the site loads ${request.url()}`));
  page.on("pageerror", (error) => assert.fail(error));

  await page.goto(`${site}index.html`);
  const sidebar = page.locator(".md-sidebar--primary");
  assert.equal(await sidebar.locator('a[href*="dev/"]').count(), 0, "the sidebar lists developer pages");
  await sidebar.getByText("Operate", { exact: true }).first().click();
  await sidebar.getByRole("link", { name: "Restore a backup" }).click();
  await page.waitForURL(`${site}docs/operate/restore.html`);
  const restore = page.locator("pre", { hasText: "countersign backup restore" });
  assert.ok(await restore.count(), "the command for a restore is not shown as code");

  await sidebar.getByText("Fix", { exact: true }).first().click();
  await sidebar.getByRole("link", { name: "When all members are down" }).click();
  await page.getByRole("heading", { name: "When all members are down" }).waitFor();

  const missed = [];
  for (const [words, want] of Object.entries(searches)) {
    const found = await search(page, words);
    assert.ok(!found.some((url) => url.includes("/docs/dev/")), `"${words}" finds a developer page`);
    if (!found.slice(0, 3).some((url) => url.includes(`/docs/${want}.html`))) {
      missed.push(`"${words}" finds ${found.slice(0, 3).join(", ")}, want ${want}`);
    }
  }
  assert.deepEqual(missed, []);
  assert.deepEqual(await search(page, "xylophone"), []);
  const [best] = await search(page, "firewall ports");
  await page.locator(".md-search-result__link").first().click();
  await page.waitForURL(best);

  // Released programs and installed alerts print these paths.
  await page.goto(`${site}docs/operate/cluster.html#replace-a-dead-member`);
  await page.locator("#replace-a-dead-member:target").waitFor();
  await page.goto(`${site}docs/RUNBOOKS.html#countersigncannotissue`);
  await page.locator("#countersigncannotissue:target").waitFor();
}

/**
 * Checks that a narrow window breaks no line of a diagram, and that the copy button leaves out prompts and output.
 * @param {Page} page
 * @param {string} site
 */
async function tryCodeBlocks(page, site) {
  await page.setViewportSize({ width: 400, height: 900 });
  await page.goto(`${site}docs/start/tutorial.html`);
  const diagram = page.locator("pre > code", { hasText: "mutual TLS ══▶" });
  assert.ok(await diagram.evaluate((code) => code.scrollWidth > code.clientWidth), "a wide diagram is wrapped");

  await page.context().grantPermissions(["clipboard-read", "clipboard-write"]);
  const transcript = page.locator("pre", { hasText: "secret put shop/payment-key" }).first();
  await transcript.getByTitle("Copy to clipboard").click();
  const copied = await page.evaluate(() => navigator.clipboard.readText());
  const lines = copied.split("\n").filter((line) => line !== "");
  assert.deepEqual(lines.map((line) => line.split(" ")[0]), ["printf", "countersign"], copied);
}

async function main() {
  const [executablePath, ...sites] = process.argv.slice(2);
  const browser = await chromium.launch({
    executablePath,
    args: ["--disable-gpu", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"],
  });
  try {
    for (const site of sites) {
      const page = await browser.newPage({ viewport: { width: 1400, height: 900 } });
      page.setDefaultTimeout(120_000);
      await trySite(page, site);
      if (site.startsWith("http:")) await tryCodeBlocks(page, site); // a file gets no permission for the clipboard
      await page.close();
    }
  } finally {
    await browser.close();
  }
}

main();
