// Uses the console in Chromium, for the tests TestConsole*. It reads and writes lines of JSON: see their method browse.
"use strict";

const { chromium } = require("playwright-core");
const axe = require("axe-core").source;
const lines = require("node:readline").createInterface({ input: process.stdin })[Symbol.asyncIterator]();

const say = (line) => console.log(JSON.stringify(line));
const want = (ok, what) => ok || say({ fail: what });
const read = async () => JSON.parse((await lines.next()).value);
const ask = (step) => (say({ do: step }), read());
const query = (path, values) => `${path}?${new URLSearchParams(values)}`;
const wide = { width: 1200, height: 800 };
const narrow = { width: 400, height: 800 };

// newContext is a browser without cookies. It fails the test at any script error, dialog, or request to outside.
async function newContext(browser, link) {
  const context = await browser.newContext({ viewport: wide, locale: "en-GB", timezoneId: "UTC" });
  context.setDefaultTimeout(45_000);
  context.on("request", (r) => want(r.url().startsWith(new URL(link).origin + "/"), `a request to ${r.url()}`));
  context.on("weberror", (e) => want(false, `a script failed: ${e.error()}`));
  context.on("dialog", (d) => (want(false, "a name ran as a script"), d.dismiss()));
  context.on("console", (m) => want(!/Content.Security.Policy/i.test(m.text()), m.text()));
  return context;
}

const shows = (page, where, text, options) => page.locator(where).filter({ hasText: text }).first().waitFor(options);

async function open(page, url) {
  await page.goto(new URL(url, page.url()).href);
  await settled(page);
}

async function settled(page) {
  await page.locator("#live.on").waitFor();
  await page.locator("[aria-busy]").first().waitFor({ state: "detached" });
}

// inspect checks what holds for every page, in every state.
async function inspect(page, name, folder) {
  await page.evaluate(axe); // by the debugger, which the page's policy does not bind
  const violations = (options) =>
    page.evaluate(async (options) => {
      const { violations } = await axe.run({ preload: false, resultTypes: ["violations"], ...options });
      return violations.map((v) => `${v.id} at ${v.nodes[0].target}: ${v.nodes[0].failureSummary}`);
    }, options);
  const picture = (suffix) =>
    folder && page.screenshot({ path: `${folder}/${name.replace(/\W+/g, "-")}-${suffix}.png`, fullPage: true });
  for (const v of await violations({ rules: { "target-size": { enabled: true } } })) want(false, `${name}: ${v}`);
  await picture("light");

  // Only these rules depend on colours or on the width.
  await page.emulateMedia({ colorScheme: "dark" });
  await page.setViewportSize(narrow);
  const runOnly = ["color-contrast", "link-in-text-block", "scrollable-region-focusable"];
  for (const v of await violations({ runOnly })) want(false, `${name}, dark and narrow: ${v}`);
  const width = await page.evaluate(() => document.documentElement.scrollWidth);
  want(width <= narrow.width, `${name} is ${width} px wide in a window of ${narrow.width}`);
  await picture("dark");
  await page.emulateMedia({ colorScheme: "light" });
  await page.setViewportSize(wide);

  const text = await page.evaluate(() => document.title + document.body.textContent);
  want(!/[\u202e\x1b]/.test(text), `${name} has a raw control character`);
  want(!(await page.content()).includes("never-on-a-page"), `${name} has the value of a secret`);
  want((await page.locator(".injected").count()) === 0, `${name} took a name for markup`);
}

// tabThrough requires that the Tab key reaches everything, and that the focus can be seen.
async function tabThrough(page, name) {
  const stops = await page.evaluate(() => {
    const all = [...document.querySelectorAll("a[href], button, input, select, summary, [tabindex='0']")];
    window.unreached = new Set(all.filter((e) => e.checkVisibility()));
    addEventListener("focusin", ({ target }) => {
      if (getComputedStyle(target).outlineStyle !== "none" || target.closest("svg")) window.unreached.delete(target);
    });
    return window.unreached.size;
  });
  const left = () => page.evaluate(() => [...window.unreached].filter((e) => e.isConnected).map((e) => e.outerHTML));
  for (let i = 0; i < stops + 5; i++) await page.keyboard.press("Tab");
  const unreached = await left();
  want(unreached.length === 0, `${name}: no visible focus by Tab on ${unreached.join(" ").slice(0, 400)}`);
}

// hideVersions hides the column of the members' versions, which would make a picture outdated with each release.
// It uses a style sheet, which outlasts the page's live updates.
function hideVersions() {
  const table = "[aria-label='Table of members']";
  const column = [...document.querySelectorAll(`${table} thead th`)].findIndex((th) => th.textContent === "Version");
  const sheet = new CSSStyleSheet();
  sheet.replaceSync(`${table} tr > :nth-child(${column + 1}) { display: none }`);
  document.adoptedStyleSheets = [sheet];
}

async function takePictures(page, input) {
  for (const [name, colorScheme] of [["services", "dark"], ["overview", "light"]]) {
    await page.emulateMedia({ colorScheme });
    await open(page, name);
    await page.evaluate(hideVersions);
    await page.screenshot({ path: `${input.pictures}/console-${name}.png`, fullPage: true });
  }
}

async function everyPage(page, input) {
  await ask("refuse a hostile name");
  await open(page, "agents");
  const agent = await page.locator("main tr:has-text('node-1') a[href^='agent?']").first().getAttribute("href");
  const markup = "<img src=x";
  const pages = [
    ["overview", "overview", ["may fail", "is being rotated", "Waiting for", "1 of 2 agents", "stray", markup,
      "Workloads with a held SVID", "SVIDs issued", "no entry matches"]],
    ["identities", "search", [input.web, " held", "unused"]],
    ["explain", query("explain", { pod: "shop/web-0" }), [input.web, "all match", "needs"]],
    ["search", query("search", { q: "shop" }), [input.web, "shop/db-password"]],
    ["identity", query("identity", { id: input.web }), [input.api, "shop/", "k8s:sa:web"]],
    ["entries", "entries", [input.web, "unused"]],
    ["entry", query("entry", { id: input.entry }), [markup]],
    ["agents", "agents", ["node-1"]],
    ["agent", agent, ["node-1", "pod shop/", input.web]],
    ["services", "services", ["batch", "web", "api", "Latency", " %", "GET /admin", "allow GET /orders from"]],
    ["rules", query("rules", { from: input.web, to: input.api, port: 80, method: "GET", path: "/orders" }), ["llowed"]],
    ["rule", query("rule", { id: input.rule }), ["/orders"]],
    ["secrets", query("secrets", { path: "shop" }), ["db-password", input.web]],
    ["secret", query("secret", { name: "shop/db-password" }), [input.web, "uid "]],
    ["federation", "federation", ["partner.test"]],
    ["acme", "acme", ["acme account create"]],
    ["audit", query("audit", { outcome: "refused" }), [markup, "\\u202e", "stray"]],
    ["changes", query("audit", { action: "create,put,rotate,attest" }), ["created entry"]],
    ["hostile search", query("search", { q: input.hostile }), [markup, "\\u202e"]],
    ["hostile identity", query("identity", { id: input.hostile }), [markup, "not valid"]],
  ];
  for (const [name, url, texts] of pages) {
    await open(page, url);
    for (const text of texts) {
      // A part that a member was too slow for is loaded again after a minute.
      const main = page.locator("main").filter({ hasText: text });
      await main.waitFor({ timeout: 100_000 }).catch(() => want(false, `${name} lacks ${text}`));
    }
    const failures = await page.locator(".failure").allTextContents();
    want(name === "hostile identity" || failures.length === 0, `${name}: ${failures}`);
    await inspect(page, name, input.everyPage);
    if (input.slow || ["overview", "services", "rules"].includes(name)) await tabThrough(page, name);
  }
}

async function overviewSortsDenials(page) {
  await open(page, "overview");
  await shows(page, ".part:first-child .verdict", /Healthy|Needs attention/);
  const nextLoad = { timeout: 100_000 }; // if a member answers too late, the page asks again after a minute
  await shows(page, "#denied-workloads", "Denied by intention", nextLoad);
  await shows(page, "#rejected-commands", "admin.get_entry", nextLoad);
  const command = page.locator("#rejected-commands li").first();
  want(!(await command.isVisible()), "the rejected admin commands are not folded away");
  await page.locator("#rejected-commands summary").click();
  await command.waitFor();
  const workloads = await page.locator("#denied-workloads").textContent();
  want(!workloads.includes("admin."), `an admin's command is among the denied workloads: ${workloads}`);
}

async function entryAndItsChange(page, input) {
  await page.locator("nav a", { hasText: "Entries" }).click();
  await page.locator("main a", { hasText: input.entry }).click();
  await shows(page, "#entry", "Selectors");
  await open(page, query("audit", { action: "admin.create_entry", on: "legacy" }));
  await page.locator(".events tbody tr").first().waitFor();
  const rows = await page.locator(".events tbody tr").count();
  want(rows === 1, `creating an entry has ${rows} rows in the audit page, want 1`);
  const visible = () => page.locator(".record:visible").count();
  want((await visible()) === 0, "the records of a change are visible before a click");
  await page.locator(".events summary").click();
  want((await visible()) === 2, "a click does not show both the attempt and the outcome");
  await inspect(page, "opened change", input.everyPage);
}

async function editedEntry(page, input) {
  const printed = await ask("edit the entry and the intention");
  await open(page, "audit");
  await page.getByLabel("Action").fill("update entry");
  await page.getByRole("button", { name: "Filter" }).click();
  await page.waitForURL(/action=update/);
  await shows(page, ".events summary", "updated entry");
  const rows = await page.locator(".events summary").allTextContents();
  want(rows.length === 1, `the action "update entry" finds ${rows}, want only the update of the entry`);

  await page.locator(".events summary").click();
  const shown = await page.locator(".differences code:visible").allTextContents();
  want(shown.length === 1 && shown[0].includes("x509_ttl") && printed.includes(shown[0]),
    `the record shows the differences ${shown}, want those of ${printed}`);
  want(!(await page.locator(".events").textContent()).includes('{"'), "the record still shows its versions as JSON");
  await inspect(page, "edited entry", input.everyPage);
}

async function expiredEntry(page, input) {
  await open(page, query("entry", { id: input.expired }));
  await shows(page, "#entry", `This entry expired at ${input.expiry}`, afterReload);
  await open(page, query("entry", { id: "never-created" }));
  await shows(page, "#entry", "Not found");
}

async function podsAsHolders(page, input) {
  const holders = page.locator("#identity h3:text-is('Holders') + *");
  await open(page, query("identity", { id: input.web }));
  const row = holders.locator("tr", { hasText: /k8s:pod-name:web/ });
  await row.locator("time").first().waitFor();
  await row.getByRole("link").first().click();
  await shows(page, "#agent-workloads", "pod shop/web");
  await open(page, query("identity", { id: input.web + "-canary" }));
  await holders.filter({ hasText: "No connected agent" }).waitFor();
}

async function byKeyboard(page, input) {
  await open(page, "federation");
  await page.keyboard.press("/");
  await page.keyboard.type("sa/web");
  await page.keyboard.press("Enter");
  await shows(page, "main a", input.web);
  await settled(page);
  for (const key of ["Tab", "Enter", "Tab", "Enter"]) await page.keyboard.press(key); // the skip link, the first hit
  await shows(page, "h1", input.web);
}

async function liveUpdates(page) {
  await open(page, "overview");
  await page.keyboard.press("/");
  await page.keyboard.type("half a wo");
  const second = await page.context().newPage();
  await second.goto(page.url());
  await settled(second);
  const link = second.locator("#overview-refusals a").first();
  const href = await link.getAttribute("href");
  await link.focus();

  await ask("refuse at another member");
  for (const tab of [page, second]) await shows(tab, "#overview-refusals", "latecomer");
  await page.keyboard.type("rd");
  const typed = await page.locator("[role=search] input").inputValue();
  want(typed === "half a word", `after an update the search box holds "${typed}"`);
  const focus = await second.evaluate(() => document.activeElement.getAttribute("href"));
  want(focus === href, `an update moved the focus from ${href} to ${focus}`);
  await second.close();
}

// The records of its own reads must not keep a page busy.
async function idlePage(page) {
  await open(page, "audit");
  await page.waitForTimeout(1000);
  const before = await ask("count the console's reads");
  await page.waitForTimeout(5000);
  const reads = (await ask("count the console's reads")) - before;
  want(reads <= 1, `an idle page read the audit log ${reads} times in five seconds`);
}

async function refusedLinks(browser, input) {
  const page = await (await newContext(browser, input.link)).newPage();
  for (const [url, text] of [[input.link, "has been used"], [input.link + "X", "not valid"], [input.home, "No session"]]) {
    want((await page.goto(url)).status() === 403, `no refusal where "${text}" is due`);
    await shows(page, "h1", text);
  }
  await inspect(page, "refusal", input.everyPage);
  await page.context().close();
}

async function withoutRole(browser, input) {
  const link = await ask("start a reader's console");
  const page = await (await newContext(browser, link)).newPage();
  await page.goto(link);
  await settled(page);
  await shows(page, "#overview-members", "may fail");
  await ask("take the role away");
  await shows(page, "#live", "Not live since");
  want(!(await page.locator(".while-lost").isVisible()), "a member that denies the role counts as lost");
  await page.reload();
  await shows(page, "#overview-members", "Your role does not allow this");
  await inspect(page, "no role", input.everyPage);
  await page.context().close();
}

// showsLostMember requires a grey verdict that says what to do, above parts that have kept their last answers.
async function showsLostMember(page, input) {
  const soon = { timeout: 30_000 }; // less than the minute that a call may take
  await shows(page, "#live", "Not live since", soon);
  await shows(page, ".verdict .while-lost", "Check that the member is running", soon);
  const background = (e) => getComputedStyle(e).backgroundColor;
  const [verdict, grey] = [page.locator(".verdict"), page.getByRole("button", { name: "Search" })];
  want((await verdict.evaluate(background)) === (await grey.evaluate(background)), "the verdict is not grey");
  await inspect(page, "lost member", input.everyPage);
  await shows(page, "#overview-status", "Trust domain");
  await showsNoBrokenConnection(page);
}

async function showsNoBrokenConnection(page) {
  const text = (await page.locator(".failure").allInnerTexts()).join(" ");
  want(!/rpc error|desc =|--stale/.test(text), `without its member, the page says ${text}`);
}

async function membersDown(page, input) {
  await open(page, "overview");
  await ask("kill another member");
  await shows(page, "#overview-members tr:has(.bad)", input.down);
  await shows(page, "#overview-members", "No member may fail");
  await shows(page, "#overview-refusals", `member ${input.down} (no answer)`);
  await shows(page, ".verdict", "Needs attention");
  await inspect(page, "member down", input.everyPage);
  await ask("kill the console's member");
  await showsLostMember(page, input);
  await page.reload();
  await shows(page, "#overview-members", "The member cannot answer");
  await showsNoBrokenConnection(page);
}

async function expiredLink(browser) {
  const link = await ask("let a link expire");
  const page = await (await newContext(browser, link)).newPage();
  await page.goto(link);
  await shows(page, "body", /has expired.*countersign console/s);
}

// A part is loaded again a minute after its last load, even if no member reports a change.
const afterReload = { timeout: 150_000 };

async function healthyShop(page, input) {
  await open(page, "services");
  await shows(page, "#service-failures", "None reported");
  if (input.pictures) {
    const table = await page.locator("table.health").boundingBox();
    const card = await page.locator("#service-graph").boundingBox();
    const clip = { ...card, height: table.y + table.height + 4 - card.y };
    await page.screenshot({ path: `${input.pictures}/console-shop.png`, fullPage: true, clip });
  }

  await page.getByLabel("Focus on", { exact: true }).fill("example.org/ns/shop/sa/web");
  await page.getByRole("button", { name: "Draw" }).click();
  await shows(page, ".box.focused", "web");
  want((await page.locator(".box").count()) === 3, "the focus on web does not leave only its caller and its callee");

  await open(page, query("secrets", { path: "database" }));
  await page.getByRole("link", { name: "database/shop" }).click();
  await shows(page, "#secret", input.api);
  await open(page, "explain");
  await shows(page, "#nearest-entries", "Enter a pod");
  await open(page, query("services", { name: "example.org/shop/api" })); // the form of a Service's name too
  await open(page, query("audit", { outcome: "refused", action: "admin." }));
  await shows(page, "#audit-events", "No record matches");
}

async function deniedCalls(page, input) {
  await ask("make 206 denied calls");
  await open(page, "overview");
  await shows(page, ".chart.refused dd", /^206\s/, afterReload);
  await page.locator("#denied-workloads").getByRole("link", { name: "record" }).first().click();
  await shows(page, "#audit-record", "/admin");
  want((await page.locator(".record:visible").count()) === 1, "the link to a record does not show that record alone");
  await inspect(page, "record", input.everyPage);
}

async function reportWithTwoIDs(page, input) {
  const fromTemplate = await ask("start the report");
  await open(page, query("search", { q: "login" }));
  await shows(page, "#search-results a", fromTemplate);

  await open(page, query("services", { name: "report", show: "rules" }));
  await shows(page, "table.calls", "example.org/ns/shop/*");
  await open(page, query("services", { name: "nobody", show: "rules" }));
  await shows(page, "#service-graph", "No known identity has this name");

  await open(page, "overview");
  await ask("let its secret expire");
  const finding = page.locator("#overview-findings li", { hasText: `workload ${input.report}:` }).first();
  for (const until = Date.now() + afterReload.timeout; !(await finding.count()) && Date.now() < until; ) {
    await open(page, "overview"); // by itself, the page would wait a minute for its next check
  }
  await finding.locator(".command", { hasText: /^countersign secret put shop\/key$/ }).waitFor({ state: "attached" });
  const text = await page.locator("#overview-findings").textContent();
  want(!text.includes(fromTemplate), `the findings name the other ID of the report: ${text}`);
}

async function plaintextArrow(page, input) {
  const arrows = page.locator(".graph > g .arrow.plaintext");
  await open(page, "services");
  want((await arrows.count()) === 0, "a call by mutual TLS is drawn as plaintext");
  await ask("report a plaintext call");
  await open(page, "services");
  await shows(page, "table.calls tr:has(.badge.warn)", /plaintext.*shop\/cron.*sa\/stock.*port 8080/s);
  await inspect(page, "plaintext", input.everyPage);

  await page.getByRole("link", { name: "Focus on shop/cron (plaintext)" }).click();
  await shows(page, ".box.focused", "cron");
  const [all, plain] = [await page.locator(".graph > g .arrow").count(), await arrows.count()];
  want(all === 1 && plain === 1, `the caller without a proxy has ${all} arrows, of which ${plain} are plaintext`);
}

async function jwtRotation(page, input) {
  await open(page, "overview");
  await ask("rotate the JWT key");
  await shows(page, "#rotation-jwt", /jwt authority is being rotated.*Step [23] of 3/s);
  await shows(page, "#overview-authorities .command", "bundle rollback --kind jwt");
  const keys = await page.locator("#overview-authorities tbody th").allTextContents();
  want(keys.sort().join() === "jwt,jwt,x509", `during a rotation of the JWT key, the authorities are ${keys}`);
  want((await page.locator("#rotation-x509").count()) === 0, "the X.509 authority is shown as being rotated too");
  await inspect(page, "jwt rotation", input.everyPage);

  await ask("roll the JWT key back");
  await page.locator("#rotation-jwt", { hasText: "is being rotated" }).waitFor({ state: "detached" });
}

async function stoppedProxy(page) {
  await open(page, "overview");
  await ask("stop the API's proxy, and keep calling");
  const finding = /all calls from .*web to .*api .* have failed/;
  await shows(page, "#overview-findings > .findings", finding, { timeout: 360_000 });
  want((await page.locator(".verdict.ok").count()) === 0, "the verdict is green although calls keep failing");
  await open(page, "services");
  await shows(page, "#service-failures", finding);
}

async function oneFrozenOfThree(page, input) {
  await open(page, "overview");
  await shows(page, "#overview-status", "3 of 3", afterReload);
  await ask("freeze another member");
  await shows(page, "#overview-members tr:has(.bad)", input.other, afterReload);
  await shows(page, "#overview-members", "No member may fail");
  await shows(page, ".verdict", "Needs attention", afterReload);
  want(!(await page.locator(".while-lost").isVisible()), "the console's own member counts as lost");
  await inspect(page, "one frozen member", input.everyPage);

  for (const url of ["search?q=web", "search", "entries", "services", "audit"]) {
    await open(page, url);
    await shows(page, "main", input.other); // each answer says what it lacks
    const failures = await page.locator(".failure").allTextContents();
    want(failures.length === 0, `with one frozen member, ${url} fails: ${failures}`);
  }
  await ask("thaw that member");
}

async function lostLeader(page, input) {
  await open(page, "overview");
  await shows(page, "#overview-status", "3 of 3", afterReload);
  const note = `member ${input.leader} has counted`;
  want(!(await page.locator("main").textContent()).includes(note), "a member that has never restarted lacks counts");

  await ask("kill the leader");
  await shows(page, "#overview-members tr:has(.bad)", input.leader, afterReload);
  await page.locator("#overview-members tr:has(.ok)", { hasText: "leader" }).waitFor(afterReload);
  await shows(page, ".verdict", "Needs attention", afterReload);

  await ask("start the former leader");
  await shows(page, "#overview-status", "3 of 3", afterReload);
  await shows(page, "#overview-activity", note, afterReload);
}

async function frozenMember(page, input) {
  await settled(page);
  await ask("freeze the console's member");
  await showsLostMember(page, input);
  await ask("thaw the console's member");
  await page.locator("#live.on").waitFor();
  want(!(await page.locator(".while-lost").isVisible()), "the verdict still says to check the member");
}

async function lostQuorum(page) {
  await ask("kill both other members");
  await shows(page, "#overview-members", /There is no leader|The member cannot answer/, afterReload);
  await shows(page, "#overview-findings", /Needs attention|Health unknown/, afterReload);
}

async function scopedReader(page, input) {
  const expected = {
    overview: "No problems in your scope", agents: "No agent that you may see", entries: input.web, rules: input.web,
    secrets: "shop/key", "secret?name=shop/key": input.web, "services?show=rules": "sa/web", audit: "shop/key",
  };
  await settled(page);
  const navigation = await page.locator("nav a").evaluateAll((links) => links.map((a) => a.getAttribute("href")));
  for (const url of new Set([...navigation, ...Object.keys(expected), "search?q=web"])) {
    await open(page, url);
    const text = await page.locator("main").textContent();
    want(text.includes(expected[url] ?? ""), `${url} lacks "${expected[url]}": ${text}`);
    want(!text.includes("payroll"), `${url} shows a record of another team: ${text}`);
    for (const failure of await page.locator(".failure").allTextContents()) {
      want(failure.includes("outside your scope"), `${url} shows a scoped reader the failure ${failure}`);
    }
  }
  await open(page, "secret?name=payroll/key");
  want((await page.locator("#secret table").count()) === 0, "the page of another team's secret has its policies");
}

async function expiringSecret(page) {
  await open(page, "secret?name=shop/key");
  await shows(page, "#secret", "in 6 days"); // rounded down
  await open(page, "overview");
  want(!(await page.locator("#overview-findings").textContent()).includes("shop/key"), "a new secret has a finding");

  await ask("go to day 6");
  await open(page, "overview");
  const warning = page.locator("#overview-findings > .findings > li:has(.warn)", { hasText: "expires" });
  await warning.getByRole("link", { name: "shop/key" }).click(afterReload);
  await shows(page, "#secret", "Versions");
  want((await page.locator("#secret .badge.bad").count()) === 0, "the secret has expired a day early");

  await ask("go to day 8");
  await open(page, "secrets");
  await shows(page, "#secret-list .badge.bad", "expired");
  await open(page, "overview");
  await page.locator("#notices > summary").click();
  await shows(page, "#notices", "this secret has expired");
}

function tour(page, browser, input) {
  const steps = [everyPage, overviewSortsDenials, entryAndItsChange, editedEntry, podsAsHolders, byKeyboard,
    liveUpdates, expiredEntry, ...(input.slow ? [idlePage] : [])].map((step) => [step, page]);
  steps.push([refusedLinks, browser], [withoutRole, browser], [membersDown, page]);
  if (input.slow) steps.push([expiredLink, browser]);
  if (input.pictures) steps.unshift([takePictures, page]);
  return steps;
}

// A scenario returns its steps, each with the page or the browser that it uses.
const scenarios = {
  tour,
  shop: (page, _, input) => [healthyShop, deniedCalls, plaintextArrow, reportWithTwoIDs, jwtRotation,
    ...(input.slow ? [stoppedProxy] : [])].map((step) => [step, page]),
  lostLeader: (page) => [oneFrozenOfThree, lostLeader, frozenMember, lostQuorum].map((step) => [step, page]),
  scopedReader: (page) => [[scopedReader, page]],
  expiringSecret: (page) => [[expiringSecret, page]],
};

async function main() {
  const input = await read();
  const browser = await chromium.launch({
    executablePath: input.chromium,
    args: ["--disable-gpu", "--disable-quic", "--disable-background-networking", "--disable-component-update",
      "--disable-sync", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"],
  });
  try {
    const page = await (await newContext(browser, input.link)).newPage();
    await page.goto(input.link);
    input.home = page.url();
    for (const [step, on] of scenarios[input.scenario](page, browser, input)) {
      const began = Date.now();
      await step(on, input).catch((e) => want(false, `${step.name}: ${e.message}`));
      say({ note: `${step.name} took ${Date.now() - began} ms` });
    }
  } finally {
    await browser.close();
    process.stdin.destroy();
  }
}

main();
