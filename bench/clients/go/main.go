// The Go client of bench/compare. bench/README.md describes its arguments and requests.
package main

import (
	"bufio"
	"encoding/json"
	"log"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"
)

// Keeps the reply to `release` from competing with the hand-off for a processor.
const replyDelay = 2 * time.Millisecond

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func seconds(text string) time.Duration { return must(time.ParseDuration(text + "s")) }

// now returns seconds on the clock that all clients share.
func now() float64 {
	var spec unix.Timespec
	check(unix.ClockGettime(unix.CLOCK_MONOTONIC, &spec))
	return float64(spec.Nano()) / 1e9
}

// spawn starts the workers and returns a function that waits for their results.
func spawn[T any](workers int, work func(worker int) T) func() []T {
	var group sync.WaitGroup
	results := make([]T, workers)
	for worker := range workers {
		group.Go(func() { results[worker] = work(worker) })
	}
	return func() []T {
		group.Wait()
		return results
	}
}

type session struct {
	lock       locker
	unlock     func()
	stop       atomic.Bool
	grants     atomic.Int64
	contenders func() [][][2]float64
}

func (s *session) cycle(prefix string, workers int, span time.Duration) any {
	start := time.Now()
	join := spawn(workers, func(worker int) (times []float64) {
		name := prefix + "/" + strconv.Itoa(worker)
		for len(times) == 0 || time.Since(start) < span {
			began := time.Now()
			s.lock(name)()
			times = append(times, time.Since(began).Seconds())
		}
		return times
	})
	times := slices.Concat(join()...)
	elapsed, count := time.Since(start).Seconds(), len(times)
	slices.Sort(times)
	return map[string]any{"cycles": count, "seconds": elapsed, "p50": times[count/2], "p99": times[count*99/100]}
}

func (s *session) contend(name string) [][2]float64 {
	waits := [][2]float64{}
	for !s.stop.Load() {
		called := now()
		unlock := s.lock(name)
		waits = append(waits, [2]float64{called, now()})
		s.grants.Add(1)
		unlock()
	}
	return waits
}

// drain stops the workers, and counts their grants until all have ended or the limit has passed.
func (s *session) drain(limit time.Duration) int64 {
	s.grants.Store(0)
	s.stop.Store(true)
	ended := make(chan any, 1)
	go func() { ended <- s.contenders() }()
	select {
	case <-ended:
	case <-time.After(limit):
	}
	return s.grants.Load()
}

func (s *session) reply(request []string) any {
	switch request[0] {
	case "cycle":
		return s.cycle(request[1], must(strconv.Atoi(request[2])), seconds(request[3]))
	case "lock":
		s.unlock = s.lock(request[1])
		return now()
	case "release":
		time.Sleep(seconds(request[1]))
		called := now()
		s.unlock()
		time.Sleep(replyDelay)
		return called
	case "contend":
		s.stop.Store(false)
		s.contenders = spawn(must(strconv.Atoi(request[2])), func(int) [][2]float64 { return s.contend(request[1]) })
	case "stop":
		s.stop.Store(true)
		return s.contenders()
	case "drain":
		return s.drain(seconds(request[1]))
	case "keep":
		for number := range must(strconv.Atoi(request[2])) {
			s.lock(request[1] + "/" + strconv.Itoa(number))
		}
	default:
		log.Fatalf("unknown request %q", request)
	}
	return nil
}

func main() {
	var reply func(request []string) any
	if urls, ttl := os.Args[3:], seconds(os.Args[2]); os.Args[1] == "redsync:faults" {
		reply = faults(urls, ttl)
	} else {
		reply = (&session{lock: libraries[os.Args[1]](urls, ttl)}).reply
	}
	input, output := bufio.NewScanner(os.Stdin), json.NewEncoder(os.Stdout)
	for input.Scan() {
		check(output.Encode(reply(strings.Fields(input.Text()))))
	}
}
