"""python-redis-lock, whose key is `lock:NAME`."""

import logging

import contend
import redis
import redis_lock


class Peer:
    def __init__(self, port, name, ttl):
        self.lock = redis_lock.Lock(redis.StrictRedis(port=port), name, expire=ttl)

    def try_acquire(self):
        return self.lock.acquire(blocking=False)

    def release(self):
        self.lock.release()


# The library logs a warning whenever a lock is busy.
logging.getLogger("redis_lock").setLevel(logging.ERROR)
contend.main(Peer)
