"""The driver shared by the Python peers. Peers in all languages have the same two modes.

`try PORT NAME` tries to lock for 30 seconds, prints `true` or `false`, and exits without releasing.

`contend PORT NAME FOLDER` prints `ready`, then repeatedly increments FOLDER/counter under the lock. The
increment is not atomic, so overlapping holders lose updates. When FOLDER/stop appears, it prints its count.
"""

import os
import random
import sys
import time


def main(make):
    """`make(port, name, ttl)` returns an object with `try_acquire()` and `release()`."""
    mode, port, name = sys.argv[1], int(sys.argv[2]), sys.argv[3]
    if mode == "try":
        print("true" if make(port, name, 30).try_acquire() else "false")
        return
    folder = sys.argv[4]
    lock = make(port, name, 10)
    print("ready", flush=True)
    count = 0
    while not os.path.exists(os.path.join(folder, "stop")):
        if not lock.try_acquire():
            time.sleep(0.001)
            continue
        inside(folder)
        count += 1
        lock.release()
        time.sleep(random.random() * 0.01)
    print(count)


def inside(folder):
    counter = os.path.join(folder, "counter")
    with open(counter) as file:
        before = int(file.read())
    time.sleep(0.001)
    with open(counter, "w") as file:
        file.write(str(before + 1))
    with open(os.path.join(folder, "turns"), "a") as file:
        file.write("t")
