// Every replica runs node-cron, and one of them sends the report.
//
//   npm install && LEASEHOLD_STORE=redis://localhost node scheduler.mjs
import cron from "node-cron";
import { skipped, withLock } from "./lock.mjs";

async function sendReport(signal, token) {
  console.log("sending the report with token", token);
}

const stopping = new AbortController();

async function tick() {
  // The period starts half a day before the job, so no clock is wrong enough to put it in another.
  const flags = ["--once-per=1day", "--period-start=15:00"];
  const result = await withLock("report", sendReport, { flags, signal: stopping.signal }).catch(console.error);
  if (result === skipped) console.log("the job has already run");
}

const task = cron.schedule("0 0 3 * * *", tick, { timezone: "UTC" });
for (const name of ["SIGINT", "SIGTERM"]) {
  // The process exits once a running tick has ended.
  process.on(name, () => {
    task.stop();
    stopping.abort();
  });
}
