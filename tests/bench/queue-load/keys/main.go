// keys group|queue ADDRESS WORKERS AT_ONCE works for 10 ms on each record of the topic "orders", and prints every second how many
// records are done. A record with the key "stuck" is never finished. It fails if a key's records overlap or are out of order.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

const busy = int64(1) << 62

var (
	done atomic.Int64
	// For each key, the offset of its last record, or busy.
	last sync.Map
	ctx  = context.Background()
)

func must[T any](result T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return result
}

func work(record *kgo.Record) {
	key := string(record.Key)
	if before, found := last.Swap(key, busy); found && before.(int64) >= record.Offset {
		log.Fatalf("offset %d of key %s follows %d", record.Offset, key, before)
	}
	time.Sleep(10 * time.Millisecond)
	last.Store(key, record.Offset)
	done.Add(1)
}

func consume(client *kgo.Client, isQueue bool) {
	for {
		fetches := client.PollFetches(ctx)
		must(0, fetches.Err())
		isStuck := false
		for _, record := range fetches.Records() {
			if isQueue && string(record.Key) == "stuck" {
				isStuck = true
				continue
			}
			work(record)
			if isQueue {
				record.Ack(kgo.AckAccept)
			}
		}
		if isStuck {
			must(0, client.FlushAcks(ctx))
			return
		}
	}
}

func main() {
	isQueue := os.Args[1] == "queue"
	options := []kgo.Opt{kgo.SeedBrokers(os.Args[2]), kgo.ConsumeTopics("orders")}
	if isQueue {
		atOnce := int32(must(strconv.Atoi(os.Args[4])))
		options = append(options, kgo.ShareGroup("orders"), kgo.ShareMaxRecords(atOnce), kgo.ShareMaxRecordsStrict())
	} else {
		options = append(options, kgo.ConsumerGroup("readers"))
	}
	for range must(strconv.Atoi(os.Args[3])) {
		go consume(must(kgo.NewClient(options...)), isQueue)
	}
	for range time.Tick(time.Second) {
		fmt.Println(done.Load())
	}
}
