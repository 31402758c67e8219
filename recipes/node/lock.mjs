import { spawn } from "node:child_process";
import { once } from "node:events";
import { createInterface } from "node:readline";

// The result for a job that has already run.
export const skipped = Symbol("skipped");

// Thrown with the flag -n or -w, if somebody else keeps the lock.
export class Busy extends Error {
  name = "Busy";
}

// Calls work(signal, token) under the lock. Aborting `signal` ends a wait. The signal of work is also aborted if the
// lock is lost. The flags go to `leasehold hold`.
export async function withLock(name, work, { signal, flags = [] } = {}) {
  signal?.throwIfAborted();
  const args = ["hold", "--stdin", "--quiet", ...flags, "--", name];
  // Detached, because Windows would otherwise kill it with this process, before it can release.
  const hold = spawn("leasehold", args, { stdio: ["pipe", "pipe", "inherit"], detached: true, windowsHide: true });
  await once(hold, "spawn");
  const exited = once(hold, "close").then(([code, killer]) => code ?? killer);
  const lines = createInterface(hold.stdout)[Symbol.asyncIterator]();
  hold.stdin.on("error", () => {}); // it has exited, and its status says why

  const held = new AbortController();
  const cancel = () => held.abort(signal.reason);
  signal?.addEventListener("abort", cancel);
  let token, result, code, lost;
  try {
    signal?.throwIfAborted();
    token = (await Promise.race([lines.next(), once(held.signal, "abort")])).value?.split("\t")[1];
    held.signal.throwIfAborted();
    lines.next().then(() => held.abort((lost = new Error("the lock was lost"))));
    result = token ? await work(held.signal, token) : skipped;
    code = "0";
  } catch (error) {
    // Without an exit code, another replica repeats the job. After a loss the code is not recorded, but tells
    // `jobs stop` that the work has ended.
    if (token && (lost || !held.signal.aborted)) code = "1";
    throw error;
  } finally {
    signal?.removeEventListener("abort", cancel);
    hold.stdin.end(code);
    await exited;
  }
  const status = await exited;
  if (!token && status === 124) throw new Busy("the lock is busy");
  if (status !== 0) throw new Error(`${token ? "the lock was lost or not released" : "no lock"}: exit status ${status}`);
  return result;
}
