// Package contend is the driver shared by the Go peers. ../../python/contend.py describes its interface.
package contend

import (
	"fmt"
	"math/rand"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"github.com/redis/go-redis/v9"
)

// Lock adapts a library's lock.
type Lock interface {
	// TryAcquire makes one attempt and reports whether it got the lock.
	TryAcquire() bool
	// Release releases the lock.
	Release()
}

// Check exits on an error.
func Check(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

// Main runs the mode given on the command line, with a lock created by `open`.
func Main(open func(client *redis.Client, name string, ttl time.Duration) Lock) {
	MainAt(func(port string, name string, ttl time.Duration) Lock {
		return open(redis.NewClient(&redis.Options{Addr: "127.0.0.1:" + port}), name, ttl)
	})
}

// MainAt is like Main, but passes the server's port to `open`.
func MainAt(open func(port string, name string, ttl time.Duration) Lock) {
	mode, port, name := os.Args[1], os.Args[2], os.Args[3]
	if mode == "try" {
		fmt.Println(open(port, name, 30*time.Second).TryAcquire())
		return
	}
	folder := os.Args[4]
	lock := open(port, name, 10*time.Second)
	fmt.Println("ready")
	count := 0
	for !exists(filepath.Join(folder, "stop")) {
		if !lock.TryAcquire() {
			time.Sleep(time.Millisecond)
			continue
		}
		inside(folder)
		count++
		lock.Release()
		time.Sleep(time.Duration(rand.Intn(10000)) * time.Microsecond)
	}
	fmt.Println(count)
}

func exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}

func inside(folder string) {
	counter := filepath.Join(folder, "counter")
	text, err := os.ReadFile(counter)
	Check(err)
	before, err := strconv.Atoi(strings.TrimSpace(string(text)))
	Check(err)
	time.Sleep(time.Millisecond)
	Check(os.WriteFile(counter, []byte(strconv.Itoa(before+1)), 0o600))
	turns, err := os.OpenFile(filepath.Join(folder, "turns"), os.O_APPEND|os.O_CREATE|os.O_WRONLY, 0o600)
	Check(err)
	_, err = turns.WriteString("t")
	Check(err)
	Check(turns.Close())
}
