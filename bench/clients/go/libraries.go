package main

import (
	"context"
	"errors"
	"log"
	"math"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/bsm/redislock"
	"github.com/go-redsync/redsync/v4"
	redsyncredis "github.com/go-redsync/redsync/v4/redis"
	"github.com/go-redsync/redsync/v4/redis/goredis/v9"
	"github.com/redis/go-redis/v9"
	"github.com/redis/rueidis"
	"github.com/redis/rueidis/rueidislock"
)

// A locker waits for a lock and returns the function that releases it.
type locker func(name string) (unlock func())

var libraries = map[string]func(urls []string, ttl time.Duration) locker{
	"redislock":        newRedislock,
	"redsync":          func(urls []string, ttl time.Duration) locker { return newRedsync(urls, ttl, len(urls) > 1) },
	"redsync:default":  func(urls []string, ttl time.Duration) locker { return newRedsync(urls, ttl, false) },
	"rueidislock":      newRueidislock,
	"etcd-concurrency": newEtcdConcurrency,
	"consul-api":       newConsulAPI,
	"advisory":         newAdvisory,
}

func newRedislock(urls []string, ttl time.Duration) locker {
	client := redislock.New(redis.NewClient(must(redis.ParseURL(urls[0]))))
	options := &redislock.Options{RetryStrategy: redislock.LinearBackoff(100 * time.Millisecond)}
	// Without a deadline, the library stops waiting after one TTL.
	ctx, cancel := context.WithTimeout(context.Background(), 24*time.Hour)
	_ = cancel
	return func(name string) func() {
		lock := must(client.Obtain(ctx, name, ttl, options))
		return func() { check(lock.Release(context.Background())) }
	}
}

func newRedsync(urls []string, ttl time.Duration, failsFast bool) locker {
	var pools []redsyncredis.Pool
	for _, url := range urls {
		pools = append(pools, goredis.NewPool(redis.NewClient(must(redis.ParseURL(url)))))
	}
	client := redsync.New(pools...)
	options := []redsync.Option{
		redsync.WithExpiry(ttl), redsync.WithTries(math.MaxInt), redsync.WithFailFast(failsFast),
	}
	var serial atomic.Int64
	return func(name string) func() {
		if failsFast {
			// With fail-fast, a release can overtake its SET, which then blocks the name on that node.
			name += "/" + strconv.FormatInt(serial.Add(1), 10)
		}
		mutex := client.NewMutex(name, options...)
		check(mutex.Lock())
		return func() {
			if released, err := mutex.Unlock(); !released {
				log.Fatalf("%s was not released: %v", name, err)
			}
		}
	}
}

func newRueidislock(urls []string, ttl time.Duration) locker {
	client := must(rueidislock.NewLocker(rueidislock.LockerOption{
		ClientOption:   rueidis.MustParseURL(urls[0]),
		KeyValidity:    ttl,
		KeyMajority:    1,
		NoLoopTracking: true,
		// Also the timeout of a request. The default of 20 ms expires under load.
		TryNextAfter: 2 * time.Second,
	}))
	watchdog := startWatchdog()
	return func(name string) func() {
		watchdog.calls.Add(1)
		defer watchdog.grants.Add(1)
		for {
			_, unlock, err := client.WithContext(*watchdog.context.Load(), name)
			if !errors.Is(err, context.Canceled) {
				check(err)
				return unlock
			}
		}
	}
}

// A watchdog cancels and replaces its context when callers have waited for a second without any grant.
// With a single key, rueidislock's waiters can miss a release and then wait forever.
type watchdog struct {
	context       atomic.Pointer[context.Context]
	calls, grants atomic.Int64
}

func startWatchdog() *watchdog {
	w := &watchdog{}
	replace := func() context.CancelFunc {
		ctx, cancel := context.WithCancel(context.Background())
		w.context.Store(&ctx)
		return cancel
	}
	cancel := replace()
	go func() {
		for {
			calls, grants := w.calls.Load(), w.grants.Load()
			time.Sleep(time.Second)
			if calls > grants && w.grants.Load() == grants {
				next := replace()
				cancel()
				cancel = next
			}
		}
	}()
	return w
}
