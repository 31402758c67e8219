"""The holder and the rival of the scenario `faults`, with redis-py's default settings."""

import json
import sys
from typing import Any

import redis
from redis.exceptions import LockNotOwnedError


def connect(url: str) -> Any:
    if not url.startswith("redis+sentinel://"):
        return redis.Redis.from_url(url)
    addresses, service = url.removeprefix("redis+sentinel://").split("/")
    sentinels = [(host, int(port)) for host, port in (it.split(":") for it in addresses.split(","))]
    # Without a timeout, the client would wait for a silent server forever.
    return redis.Sentinel(sentinels, socket_timeout=0.5, socket_connect_timeout=0.5).master_for(service)


def reply(verb: str, lock: Any) -> bool | None:
    try:
        return bool(lock.acquire(blocking=False) if verb == "try" else lock.reacquire())
    except LockNotOwnedError:
        return False
    except redis.RedisError:
        return None


if __name__ == "__main__":
    client, ttl = connect(sys.argv[3]), int(sys.argv[2])
    locks: dict[str, Any] = {}
    for line in sys.stdin:
        verb, name = line.split()
        print(json.dumps(reply(verb, locks.setdefault(name, client.lock(name, timeout=ttl)))), flush=True)
