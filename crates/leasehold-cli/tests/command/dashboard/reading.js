// What a reader does while the dashboard refreshes. The argument is the window's width. With SCREENSHOTS set to a
// directory, it saves the pages there.
const assert = require("node:assert/strict");
const { once } = require("node:events");
const { launch, shell, start } = require("./driver.js");

const WIDTH = Number(process.argv[2]);
const HEIGHT = 700;
const SPACED = [" ", "a b", "a  b", "a b ", "a\u00a0b"];

const topOf = async (locator) => Math.round((await locator.boundingBox()).y);
const selected = (page) => page.evaluate(() => getSelection().toString().trim());

async function picture(page, name) {
  assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), WIDTH, `${name} is too wide`);
  if (process.env.SCREENSHOTS) await page.screenshot({ path: `${process.env.SCREENSHOTS}/${name}-${WIDTH}.png` });
}

async function end(child) {
  child.kill();
  await once(child, "exit");
}

/** Waits until the page has handled a response that was requested after this call. */
async function refreshed(page) {
  for (let count = 0; count < 2; count++) await page.waitForRequest((request) => request.resourceType() === "fetch");
}

async function selectionSurvives(page, url) {
  const [holder] = await start("hold", "deploy", "--owner", "ci-7", "--label", "release 12");
  await page.goto(`${url}show?name=deploy`);
  const cell = page.locator('td[data-label="Token"]');
  const token = await cell.textContent();
  await cell.selectText();
  await refreshed(page);
  assert.equal(await selected(page), token);
  await picture(page, "lock");
  await page.locator('td[data-label="For"]').selectText();
  await page.locator('td.gone[data-label="For"]').waitFor();
  await cell.selectText();
  await page.locator("td.gone").waitFor({ state: "detached" });
  await end(holder);
  await page.getByText("no held lock of this name").waitFor();
  assert.equal(await selected(page), token);
  assert.equal(await page.locator("#queue.gone").count(), 1, "what has ended is marked");
  await page.evaluate(() => getSelection().removeAllRanges());
  await page.locator("#queue").waitFor({ state: "detached" });
}

async function focusAndClickSurvive(page, url) {
  const [[first], [second]] = [await start("hold", "first"), await start("hold", "second")];
  await page.goto(url);
  await page.getByRole("link", { name: "second" }).waitFor();
  await page.getByRole("link", { name: "first" }).focus();
  await end(first);
  await page.locator("tr.gone").waitFor();
  assert.equal(await page.evaluate(() => document.activeElement.text), "first");

  // The row above goes once it has lost the focus, which would move this link away.
  await page.getByRole("link", { name: "second" }).hover();
  await page.mouse.down();
  await refreshed(page);
  await page.mouse.up();
  await page.waitForURL(/name=second/);
  await end(second);
}

async function historyStaysInPlace(page, url) {
  const last = shell("for run in $(seq 16); do leasehold run --record report -- printenv LEASEHOLD_TOKEN; done");
  await page.goto(`${url}show?name=report`);
  const row = (at) => page.locator("#history tr", { has: page.getByText(last.split("\n").at(at), { exact: true }) });
  await row(-1).waitFor();
  await page.locator("#queue").waitFor({ state: "detached" });
  await row(8).evaluate((it) => it.scrollIntoView({ block: "center" }));
  const before = await topOf(row(8));
  const [run] = await start("run", "--record", "report", "-c", "echo up; exec sleep 600");
  await page.locator("#history tr.running").waitFor();
  await page.locator("#queue").waitFor();
  assert(Math.abs((await topOf(row(8))) - before) <= 2, `the row moved from ${before} to ${await topOf(row(8))}`);
  await page.evaluate(() => scrollTo(0, 0));
  await picture(page, "job");
  await end(run);
  await page.locator("#queue").waitFor({ state: "detached" });
}

/** The lowest contrast of any text in the sections, after their filters and opacity. */
function lowestContrast() {
  const grey = (colour) => {
    const [red, green, blue] = colour.match(/[\d.]+/g).map((part) => part / 255);
    return 0.2126 * red + 0.7152 * green + 0.0722 * blue;
  };
  const light = (level) => ((level + 0.055) / 1.055) ** 2.4 + 0.05;
  const page = grey(getComputedStyle(document.body).backgroundColor);
  const contrasts = [...document.querySelectorAll("section :is(td, dd, dt, small, h2)")].map((text) => {
    const opacity = getComputedStyle(text.closest("section")).opacity;
    return light(page) / light(grey(getComputedStyle(text).color) * opacity + page * (1 - opacity));
  });
  return Math.min(...contrasts);
}

async function outageLeavesThePageReadable(page, dashboard) {
  const check = async (words, name) => {
    const banner = page.locator(".stale", { hasText: words });
    await banner.waitFor();
    assert((await banner.boundingBox()).height < HEIGHT / 8);
    assert(await page.getByRole("heading", { name: "report" }).isVisible());
    assert.match(await page.title(), /report/);
    assert((await page.evaluate(lowestContrast)) >= 4.5);
    await picture(page, name);
  };
  await page.route("**/show?*", (route) => route.abort());
  await check("The dashboard does not answer", "offline");
  await page.unrouteAll();
  // The dashboard would create a file that is missing, so it is replaced in one step.
  shell('ln -s nowhere link; mv link "${LEASEHOLD_STORE#sqlite:}"');
  await check("The store cannot be read", "outage");
  await end(dashboard);
}

async function namesWithSpacesDiffer(page, url) {
  const [holder] = await start("hold", ...SPACED);
  await page.goto(url);
  const links = page.locator("#locks td a");
  await links.nth(SPACED.length - 1).waitFor();
  await picture(page, "spaces");
  const pictures = [];
  for (const link of await links.all()) pictures.push(`${await link.innerText()}|${Math.round((await link.boundingBox()).width)}`);
  assert.equal(new Set(pictures).size, SPACED.length, String(pictures));
  await page.locator('a[href="show?name=%20"]').click();
  await page.locator("#queue").waitFor();
  await end(holder);
}

async function worksWithoutScripts(browser, url) {
  const page = await browser.newPage({ javaScriptEnabled: false, viewport: { width: WIDTH, height: HEIGHT } });
  assert.equal((await page.goto(`${url}no/such/page`)).status(), 404);
  await page.getByRole("link", { name: "All jobs and locks" }).click();
  await page.getByRole("link", { name: "report" }).click();
  await page.getByRole("heading", { name: "History" }).waitFor();
  await page.close();
}

async function main() {
  const [dashboard, url] = await start("dashboard", "--listen", "0", "--interval", "200ms");
  const browser = await launch();
  const page = await browser.newPage({ viewport: { width: WIDTH, height: HEIGHT } });
  page.setDefaultTimeout(60000);
  const errors = [];
  page.on("pageerror", (error) => errors.push(error));
  page.on("request", (request) => request.url().startsWith(url) || errors.push(request.url()));

  await namesWithSpacesDiffer(page, url);
  await selectionSurvives(page, url);
  await focusAndClickSurvive(page, url);
  await historyStaysInPlace(page, url);
  await worksWithoutScripts(browser, url);
  await outageLeavesThePageReadable(page, dashboard);
  assert.deepEqual(errors, []);
  await browser.close();
  process.exit(0);
}

main();
