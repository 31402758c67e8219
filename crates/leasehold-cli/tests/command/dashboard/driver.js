// What the tests in Chromium share. `leasehold` is on the PATH, with an empty store.
const { execFileSync, spawn } = require("node:child_process");
const { once } = require("node:events");
const { chromium } = require("playwright-core");

const shell = (line) => execFileSync("bash", ["-c", line], { encoding: "utf8" }).trim();

const children = [];
process.on("exit", () => children.forEach((child) => child.kill()));
process.on("SIGTERM", () => process.exit(1));

async function start(...args) {
  const child = spawn("leasehold", args, { stdio: ["ignore", "pipe", "inherit"] });
  children.push(child);
  return [child, String(await once(child.stdout, "data")).trim()];
}

const launch = () => chromium.launch({ executablePath: shell("command -v chromium"), args: ["--disable-gpu"] });

module.exports = { launch, shell, start };
