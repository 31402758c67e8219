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

// gocron and Leasehold need the same schedule. Otherwise calls are skipped, or the job seems overdue.
const line, zone = "0 3 * * *", "UTC"

func sendReport(ctx context.Context, token string) error {
	fmt.Println("sending the report with token", token)
	return nil
}

func tick(ctx context.Context) {
	if err := withLock(ctx, "report", sendReport, "--cron="+line, "--time-zone="+zone); err != nil {
		fmt.Println(err)
	}
}

func main() {
	stopped, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	location, err := time.LoadLocation(zone)
	if err != nil {
		log.Fatal(err)
	}
	scheduler, err := gocron.NewScheduler(gocron.WithLocation(location))
	if err != nil {
		log.Fatal(err)
	}
	if _, err := scheduler.NewJob(gocron.CronJob(line, false), gocron.NewTask(tick)); err != nil {
		log.Fatal(err)
	}
	scheduler.Start()
	<-stopped.Done()
	if err := scheduler.Shutdown(); err != nil { // cancels a running tick, and waits for it
		log.Fatal(err)
	}
}
