// Times lock + unlock with node-redlock on the first port given, and on all of them. Prints the medians of
// interleaved rounds in microseconds.
const Redis = require('ioredis');
const required = require('redlock');
const Redlock = required.default || required;

const rounds = 7;
const cycles = 400;

function median(times) {
  return times.sort((a, b) => a - b)[Math.floor((times.length - 1) / 2)];
}

async function round(redlock) {
  const times = [];
  for (let cycle = 0; cycle < cycles; cycle++) {
    const began = process.hrtime.bigint();
    const lock = await redlock.lock('redlock', 30000);
    await lock.unlock();
    times.push(Number(process.hrtime.bigint() - began) / 1000);
  }
  return median(times);
}

async function main() {
  const clients = process.argv.slice(2).map((port) => new Redis(Number(port), '127.0.0.1'));
  const several = [new Redlock(clients.slice(0, 1), { retryCount: 0 }), new Redlock(clients, { retryCount: 0 })];
  const medians = [[], []];
  for (let number = -1; number < rounds; number++) {
    for (const [at, redlock] of several.entries()) {
      const time = await round(redlock);
      // The first round warms up the JIT.
      if (number >= 0) medians[at].push(time);
    }
  }
  console.log(medians.map(median).join(' '));
  clients.forEach((client) => client.disconnect());
}

main();
