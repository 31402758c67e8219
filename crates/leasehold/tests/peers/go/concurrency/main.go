// The lock of go.etcd.io/etcd/client/v3/concurrency.
package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"sort"
	"strconv"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"

	"leasehold.test/peers/contend"
)

type peer struct{ mutex *concurrency.Mutex }

func (p *peer) TryAcquire() bool {
	err := p.mutex.TryLock(context.Background())
	if errors.Is(err, concurrency.ErrLocked) {
		return false
	}
	contend.Check(err)
	return true
}

func (p *peer) Release() { contend.Check(p.mutex.Unlock(context.Background())) }

func open(port string, ttl time.Duration) *concurrency.Session {
	client, err := clientv3.New(clientv3.Config{Endpoints: []string{"127.0.0.1:" + port}, DialTimeout: 5 * time.Second})
	contend.Check(err)
	session, err := concurrency.NewSession(client, concurrency.WithTTL(int(ttl.Seconds())))
	contend.Check(err)
	return session
}

func main() {
	switch os.Args[1] {
	case "cycles":
		cycles(os.Args[2], number(3), time.Duration(number(4))*time.Millisecond)
	case "handoff":
		handOff(os.Args[2], number(3))
	default:
		contend.MainAt(func(port string, name string, ttl time.Duration) contend.Lock {
			return &peer{mutex: concurrency.NewMutex(open(port, ttl), name)}
		})
	}
}

func number(argument int) int {
	value, err := strconv.Atoi(os.Args[argument])
	contend.Check(err)
	return value
}

// cycles prints the lock and unlock cycles per second of workers that share a session but not a lock.
func cycles(port string, workers int, span time.Duration) {
	session := open(port, 30*time.Second)
	ctx := context.Background()
	counts := make([]int, workers)
	var running sync.WaitGroup
	began := time.Now()
	for worker := range counts {
		running.Add(1)
		go func(worker int) {
			defer running.Done()
			mutex := concurrency.NewMutex(session, fmt.Sprintf("concurrency/%d", worker))
			for time.Since(began) < span {
				contend.Check(mutex.Lock(ctx))
				contend.Check(mutex.Unlock(ctx))
				counts[worker]++
			}
		}(worker)
	}
	running.Wait()
	sum := 0
	for _, count := range counts {
		sum += count
	}
	fmt.Println(float64(sum) / time.Since(began).Seconds())
}

// handOff prints the median and 99th percentile of the microseconds from calling Unlock until the waiter's
// Lock returns.
func handOff(port string, rounds int) {
	ctx := context.Background()
	holder := concurrency.NewMutex(open(port, 30*time.Second), "concurrency/handoff")
	waiter := concurrency.NewMutex(open(port, 30*time.Second), "concurrency/handoff")
	times := make([]float64, 0, rounds)
	contend.Check(holder.Lock(ctx))
	for round := 0; round < rounds; round++ {
		got := make(chan time.Time)
		go func() {
			contend.Check(waiter.Lock(ctx))
			got <- time.Now()
		}()
		time.Sleep(5 * time.Millisecond)
		began := time.Now()
		contend.Check(holder.Unlock(ctx))
		times = append(times, float64((<-got).Sub(began).Nanoseconds())/1e3)
		holder, waiter = waiter, holder
	}
	sort.Float64s(times)
	fmt.Println(times[len(times)/2], times[len(times)*99/100])
}
