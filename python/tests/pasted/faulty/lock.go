package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strings"
)

var (
	errBusy    = errors.New("the lock is busy") // with the flag -n or -w
	errSkipped = errors.New("the job has already run")
	errLost    = errors.New("the lock was lost")
)

// withLock calls work under the lock. Cancelling ctx ends a wait. The context of work also ends if the lock is lost.
// The flags go to `leasehold hold`.
func withLock(ctx context.Context, name string, work func(context.Context, string) error, flags ...string) (err error) {
	args := append(append([]string{"hold", "--stdin", "--quiet"}, flags...), "--", name)
	hold := exec.Command("leasehold", args...)
	hold.Stderr = os.Stderr
	input, err := hold.StdinPipe()
	if err != nil {
		return err
	}
	output, err := hold.StdoutPipe()
	if err != nil {
		return err
	}
	if err := hold.Start(); err != nil {
		return err
	}
	defer func() { // also after a panic
		input.Close()
		if failure := hold.Wait(); err == errSkipped && hold.ProcessState.ExitCode() == 124 {
			err = errBusy
		} else if failure != nil && err == errSkipped {
			err = fmt.Errorf("no lock: %w", failure)
		} else if failure != nil && err == nil {
			err = fmt.Errorf("the lock was lost or not released: %w", failure)
		}
	}()

	lines := bufio.NewScanner(output)
	stop := context.AfterFunc(ctx, func() { input.Close() })
	granted := lines.Scan()
	if !stop() { // from here on, only the end of work releases the lock
		return ctx.Err()
	} else if !granted {
		return errSkipped
	}
	_, token, _ := strings.Cut(lines.Text(), "\t")
	held, cancel := context.WithCancelCause(ctx)
	go func() { lines.Scan(); cancel(errLost) }()

	if err = work(held, token); err == nil {
		fmt.Fprintln(input, 0)
	} else if held.Err() == nil {
		fmt.Fprintln(input, 1)
	} else if context.Cause(held) == errLost { // the code is not recorded, but tells `jobs stop` that the work has ended
		fmt.Fprintln(input, 1)
		err = errors.Join(err, errLost)
	} else { // without an exit code, another replica repeats the job
		err = errors.Join(err, context.Cause(held))
	}
	return err
}
