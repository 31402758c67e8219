package main

// The usual locks of etcd, Consul and PostgreSQL.

import (
	"context"
	"net/url"
	"time"

	consul "github.com/hashicorp/consul/api"
	"github.com/jackc/pgx/v5/pgxpool"
	etcd "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

const (
	maxIdleSessions = 2000
	// An advisory lock's waiter occupies a connection. Further waiters queue in the pool.
	maxConnections = 16
)

// withSessions lends each caller a session, because those who share one do not exclude each other.
func withSessions[S any](create func() S, lock func(session S, name string) (unlock func())) locker {
	idle := make(chan S, maxIdleSessions)
	return func(name string) func() {
		var session S
		select {
		case session = <-idle:
		default:
			session = create()
		}
		unlock := lock(session, name)
		return func() {
			unlock()
			idle <- session
		}
	}
}

func newEtcdConcurrency(urls []string, ttl time.Duration) locker {
	client := must(etcd.New(etcd.Config{Endpoints: []string{must(url.Parse(urls[0])).Host}}))
	create := func() *concurrency.Session {
		return must(concurrency.NewSession(client, concurrency.WithTTL(int(ttl.Seconds()))))
	}
	return withSessions(create, func(session *concurrency.Session, name string) func() {
		mutex := concurrency.NewMutex(session, name)
		check(mutex.Lock(context.Background()))
		return func() { check(mutex.Unlock(context.Background())) }
	})
}

func newConsulAPI(urls []string, ttl time.Duration) locker {
	config := consul.DefaultConfig()
	config.Address = must(url.Parse(urls[0])).Host
	config.Transport.MaxIdleConns, config.Transport.MaxIdleConnsPerHost = maxIdleSessions, maxIdleSessions
	client := must(consul.NewClient(config))
	create := func() string {
		session, _, err := client.Session().CreateNoChecks(&consul.SessionEntry{TTL: ttl.String()}, nil)
		check(err)
		go func() { check(client.Session().RenewPeriodic(ttl.String(), session, nil, nil)) }()
		return session
	}
	return withSessions(create, func(session, name string) func() {
		lock := must(client.LockOpts(&consul.LockOptions{Key: name, Session: session}))
		must(lock.Lock(nil))
		return func() { check(lock.Unlock()) }
	})
}

func newAdvisory(urls []string, _ time.Duration) locker {
	ctx, config := context.Background(), must(pgxpool.ParseConfig(urls[0]))
	config.MaxConns = maxConnections
	pool := must(pgxpool.NewWithConfig(ctx, config))
	return func(name string) func() {
		connection := must(pool.Acquire(ctx))
		must(connection.Exec(ctx, "SELECT pg_advisory_lock(hashtextextended($1, 0))", name))
		return func() {
			must(connection.Exec(ctx, "SELECT pg_advisory_unlock(hashtextextended($1, 0))", name))
			connection.Release()
		}
	}
}
