// Every replica runs node-cron, and one of them sends the report.
//
//   npm install && LEASEHOLD_STORE=redis://localhost node scheduler.mjs
import cron from "node-cron";
import { skipped, withLock } from "./lock.mjs";

// node-cron and Leasehold need the same schedule. Otherwise calls are skipped, or the job seems overdue.
const line = "0 3 * * *";
const zone = "UTC";

async function sendReport(signal, token) {
  console.log("sending the report with token", token);
}

const stopping = new AbortController();

async function tick() {
  const flags = [`--cron=${line}`, `--time-zone=${zone}`];
  const result = await withLock("report", sendReport, { flags, signal: stopping.signal }).catch(console.error);
  if (result === skipped) console.log("the job has already run");
}

const task = cron.schedule(line, tick, { timezone: zone });
for (const name of ["SIGINT", "SIGTERM"]) {
  // The process exits once a running tick has ended.
  process.on(name, () => {
    task.stop();
    stopping.abort();
  });
}
