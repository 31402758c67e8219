// The driver shared by the JavaScript peers. ../python/contend.py describes its interface.
'use strict';

const fs = require('fs');
const path = require('path');
const Redis = require('ioredis');

const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

async function inside(folder) {
  const counter = path.join(folder, 'counter');
  const before = Number(fs.readFileSync(counter, 'utf8'));
  await sleep(1);
  fs.writeFileSync(counter, String(before + 1));
  fs.appendFileSync(path.join(folder, 'turns'), 't');
}

// `make(client, name, ttlMs)` returns an object with `tryAcquire()` and `release()`.
module.exports = async function contend(make) {
  const [mode, port, name, folder] = process.argv.slice(2);
  const client = new Redis(Number(port), '127.0.0.1');
  if (mode === 'try') {
    console.log((await make(client, name, 30000).tryAcquire()) ? 'true' : 'false');
    process.exit(0); // Neither release nor renew the lock.
  }
  const lock = make(client, name, 10000);
  await client.ping();
  console.log('ready');
  let count = 0;
  while (!fs.existsSync(path.join(folder, 'stop'))) {
    if (!(await lock.tryAcquire())) {
      await sleep(1);
      continue;
    }
    await inside(folder);
    count += 1;
    await lock.release();
    await sleep(Math.random() * 10);
  }
  console.log(count);
  await client.quit();
};
