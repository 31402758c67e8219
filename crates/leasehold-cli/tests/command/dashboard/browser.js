// Drives the dashboard in Chromium, against real jobs.
const assert = require("node:assert/strict");
const { execFileSync, spawn } = require("node:child_process");
const { once } = require("node:events");
const { launch, shell, start } = require("./driver.js");

const MARKUP = `<img src=x onerror="alert('x')">&amp;`;
const NAMES = [MARKUP, `it's "$HOME" a+b`, "../a/b?c#d%41", "-請求書 تقرير", "long".repeat(60)];

/** Runs a job, whose name may begin with a hyphen. */
async function job(name, code) {
  const [args, stdio] = [["hold", "--stdin", "--record", "--label", MARKUP, "--", name], ["pipe", "pipe", "inherit"]];
  const child = spawn("leasehold", args, { stdio });
  await once(child.stdout, "data");
  child.stdin.end(String(code));
  assert.equal((await once(child, "exit"))[0], code);
}

async function namesStayText(page, url) {
  for (const name of NAMES) {
    await page.goto(url);
    await page.getByRole("link", { name, exact: true }).click();
    await page.locator("#history").waitFor();
    assert.equal(await page.locator("#status h1").textContent(), name);
    assert.equal(await page.locator("#history small").textContent(), MARKUP);
    (await page.locator("pre").allTextContents()).forEach(shell);
  }
  await page.getByText("End the pause").waitFor();
  shell(await page.locator("pre").first().textContent());
  execFileSync("leasehold", ["jobs", "pause", MARKUP, "--for", "1h", "--reason", `why ${MARKUP}`]);
  await page.goto(url);
  await page.getByText(`why ${MARKUP}`).waitFor();
  assert.equal(await page.locator("#jobs tr.paused").count(), NAMES.length - 1);
  assert.equal(await page.locator("img").count(), 0);
}

async function refreshKeepsThePlace(page) {
  await page.getByRole("searchbox").fill("half typed");
  await page.getByRole("link", { name: "order-150" }).focus();
  const place = () => page.evaluate(() => [document.activeElement.text, Math.round(document.activeElement.getBoundingClientRect().top)]);
  const before = await place();
  await job("zebra", 0);
  await job("zebra", 3);
  await page.getByText("1 job needs attention").waitFor();
  const after = await place();
  assert(after[0] === before[0] && Math.abs(after[1] - before[1]) <= 2, `${before} became ${after}`);
  assert.equal(await page.getByRole("searchbox").inputValue(), "half typed");
  const first = page.locator("#jobs tbody tr").first();
  assert.equal(await first.getByRole("link").textContent(), "zebra");
  const bars = await first.locator("rect").evaluateAll((all) => all.map((bar) => bar.y.baseVal.value > 18));
  assert.deepEqual(bars, [true, false], "only the failure hangs below the line");
}

async function filterAndPagesWorkTogether(page) {
  await page.getByRole("searchbox").fill(" ORDER-* ");
  await page.keyboard.press("Enter");
  await page.getByText("No job matches the filter").waitFor();
  await page.getByRole("link", { name: "Next" }).click();
  await page.getByText("Page 2 of 2").waitFor();
  assert.deepEqual(await page.locator("td a").allTextContents(), ["order-200", "order-201"]);
  assert.match(await page.title(), /^1 job needs attention/);
}

async function main() {
  for (const name of NAMES) await job(name, 0);
  await start("hold", ...Array.from({ length: 102 }, (_, at) => `order-${100 + at}`));
  const [dashboard, url] = await start("dashboard", "--listen", "0", "--interval", "500ms");
  const browser = await launch();
  const page = await browser.newPage();
  page.setDefaultTimeout(60000);
  const errors = [];
  page.on("pageerror", (error) => errors.push(error));
  page.on("console", (message) => message.type() === "error" && errors.push(message.text()));

  await namesStayText(page, url);
  await refreshKeepsThePlace(page);
  await page.setViewportSize({ width: 360, height: 700 });
  assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), 360);
  await filterAndPagesWorkTogether(page);
  assert.deepEqual(errors, []);

  dashboard.kill("SIGSTOP");
  await page.getByText("The dashboard does not answer").waitFor().finally(() => dashboard.kill("SIGCONT"));
  await page.getByText("The dashboard does not answer").waitFor({ state: "hidden" });
  await browser.close();
  process.exit(0);
}

main();
