"""redis-py's Lock."""

import contend
import redis
from redis.lock import Lock


class Peer:
    def __init__(self, port, name, ttl):
        self.lock = Lock(redis.Redis(port=port), name, timeout=ttl)

    def try_acquire(self):
        return self.lock.acquire(blocking=False)

    def release(self):
        self.lock.release()


contend.main(Peer)
