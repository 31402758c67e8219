// The Node.js client of bench/compare. bench/README.md describes its arguments and requests.
'use strict';

const readline = require('node:readline');
const { setTimeout: sleep } = require('node:timers/promises');
const Redis = require('ioredis');
const { default: Redlock } = require('redlock');

// Keeps the reply to `release` from competing with the hand-off for a processor.
const REPLY_DELAY_MS = 2;

const [, ttlSeconds, ...urls] = process.argv.slice(2);
const ttl = Number(ttlSeconds) * 1000;
const redlock = new Redlock(urls.map((url) => new Redis(url)), { retryCount: -1 });

/** @type {() => number} Seconds on the clock that all clients share. */
const now = () => Number(process.hrtime.bigint()) / 1e9;

/** @type {<T>(workers: string, work: (worker: number) => Promise<T>) => Promise<T[]>} */
const spawn = (workers, work) => Promise.all(Array.from({ length: Number(workers) }, (_, at) => work(at)));

let held;
let contenders;
let stopped = false;

/** @type {Record<string, (...words: string[]) => unknown>} */
const requests = {
  async cycle(prefix, workers, span) {
    const start = now();
    const end = start + Number(span);
    const times = [];
    await spawn(workers, async (worker) => {
      const name = `${prefix}/${worker}`;
      let ended;
      do {
        const began = now();
        await (await redlock.acquire([name], ttl)).release();
        ended = now();
        times.push(ended - began);
      } while (ended < end);
    });
    const seconds = now() - start;
    times.sort((a, b) => a - b);
    const at = (share) => times[Math.floor(times.length * share)];
    return { cycles: times.length, seconds, p50: at(0.5), p99: at(0.99) };
  },

  async lock(name) {
    held = await redlock.acquire([name], ttl);
    return now();
  },

  async release(delay) {
    await sleep(Number(delay) * 1000);
    const called = now();
    await held.release();
    await sleep(REPLY_DELAY_MS);
    return called;
  },

  contend(name, workers) {
    stopped = false;
    contenders = spawn(workers, async () => {
      const waits = [];
      while (!stopped) {
        const called = now();
        const lock = await redlock.acquire([name], ttl);
        waits.push([called, now()]);
        await lock.release();
      }
      return waits;
    });
  },

  stop() {
    stopped = true;
    return contenders;
  },

  async keep(prefix, count) {
    for (let number = 0; number < Number(count); number++) {
      await new Promise((acquired) => {
        redlock.using([`${prefix}/${number}`], ttl, () => new Promise(() => acquired()));
      });
    }
  },
};

async function main() {
  for await (const line of readline.createInterface({ input: process.stdin })) {
    const [verb, ...words] = line.split(' ');
    console.log(JSON.stringify((await requests[verb](...words)) ?? null));
  }
  process.exit();
}

main();
