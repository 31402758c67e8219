// Every replica runs gocron, and one of them sends the report.
//
//	LEASEHOLD_STORE=redis://localhost go run .
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/go-co-op/gocron/v2"
)

func sendReport(ctx context.Context, token string) error {
	fmt.Println("sending the report with token", token)
	return nil
}

func tick(ctx context.Context) {
	// The period starts half a day before the job, so no clock is wrong enough to put it in another.
	if err := withLock(ctx, "report", sendReport, "--once-per=1day", "--period-start=15:00"); err != nil {
		fmt.Println(err)
	}
}

func main() {
	stopped, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	scheduler, err := gocron.NewScheduler(gocron.WithLocation(time.UTC))
	if err != nil {
		log.Fatal(err)
	}
	if _, err := scheduler.NewJob(gocron.CronJob("0 0 3 * * *", true), gocron.NewTask(tick)); err != nil {
		log.Fatal(err)
	}
	scheduler.Start()
	<-stopped.Done()
	if err := scheduler.Shutdown(); err != nil { // cancels a running tick, and waits for it
		log.Fatal(err)
	}
}
