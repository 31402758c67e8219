package main

import (
	"errors"
	"strings"
	"time"

	"github.com/go-redsync/redsync/v4"
	redsyncredis "github.com/go-redsync/redsync/v4/redis"
	"github.com/go-redsync/redsync/v4/redis/goredis/v9"
	"github.com/redis/go-redis/v9"
)

func connect(url string) *redis.Client {
	rest, hasSentinels := strings.CutPrefix(url, "redis+sentinel://")
	if !hasSentinels {
		return redis.NewClient(must(redis.ParseURL(url)))
	}
	sentinels, service, _ := strings.Cut(rest, "/")
	return redis.NewFailoverClient(&redis.FailoverOptions{MasterName: service, SentinelAddrs: strings.Split(sentinels, ",")})
}

// faults answers the requests to the holder and the rival of the scenario of that name, with redsync.
func faults(urls []string, ttl time.Duration) func(request []string) any {
	var pools []redsyncredis.Pool
	for _, url := range urls {
		pools = append(pools, goredis.NewPool(connect(url)))
	}
	client, mutexes := redsync.New(pools...), map[string]*redsync.Mutex{}
	return func(request []string) any {
		name := request[1]
		if request[0] == "try" {
			mutexes[name] = client.NewMutex(name, redsync.WithExpiry(ttl))
			return mutexes[name].TryLock() == nil
		}
		isHeld, err := mutexes[name].Extend()
		if _, isUnreachable := errors.AsType[*redsync.RedisError](err); isUnreachable && !isHeld {
			return nil
		}
		return isHeld
	}
}
