// Load is a cheap client for any broker that speaks Kafka's protocol. Its batches are prebuilt, and fetched records are only
// counted, so the brokers are what limits a run.
//
// It prints "ready" after its set-up, and begins when it reads a line. The run ends after -secs, when its work is done, or when
// standard input is closed, and prints one JSON object. Any error of the broker ends the program.
package main

import (
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"log"
	"os"
	"sync"
	"sync/atomic"
	"time"
)

var (
	bootstrap = flag.String("bootstrap", "", "a broker's address")
	topic     = flag.String("topic", "", "an existing topic")
	secs      = flag.Float64("secs", 3600, "the longest duration")
	clients   = flag.Int("clients", 1, "the number of concurrent clients")
	records   = flag.Int("records", 10, "the records of a batch, each of about 200 bytes")
	width     = flag.Int("width", 1, "the partitions of a request")
)

// A mode prepares client number i, and returns its work.
type mode func(i int) (work func())

var modes = map[string]func() mode{
	"produce": produce, "fetch": fetch, "commit": commit, "transact": transact, "list-offsets": listOffsets, "http": produceOverHTTP,
}

var (
	begun     time.Time
	isStopped atomic.Bool
	// What the clients have completed. A unit is a record, or a request where a mode has no records.
	units, volume, requests atomic.Int64
	latencies               struct {
		sync.Mutex
		ms []float64
	}
)

func isRunning() bool { return !isStopped.Load() }

func noteLatency(sent time.Time) {
	ms := time.Since(sent).Seconds() * 1e3
	latencies.Lock()
	defer latencies.Unlock()
	latencies.ms = append(latencies.ms, ms)
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func require(api string, code int) {
	if code != 0 {
		log.Fatalf("%s failed with error code %d", api, code)
	}
}

func forEachClient(run func(i int)) {
	var group sync.WaitGroup
	for i := range *clients {
		group.Go(func() { run(i) })
	}
	group.Wait()
}

func main() {
	log.SetFlags(0)
	flag.Parse()
	if flag.Arg(0) == "events" {
		printEvents(*records)
		return
	}
	if modes[flag.Arg(0)] == nil {
		log.Fatal("usage: load FLAGS produce|fetch|commit|transact|list-offsets|http|events")
	}

	prepare := modes[flag.Arg(0)]()
	work := make([]func(), *clients)
	forEachClient(func(i int) { work[i] = prepare(i) })

	fmt.Println("ready")
	_, _ = fmt.Scanln()
	begun = time.Now()
	time.AfterFunc(time.Duration(*secs*float64(time.Second)), func() { isStopped.Store(true) })
	go func() {
		_, _ = io.Copy(io.Discard, os.Stdin)
		isStopped.Store(true)
	}()
	forEachClient(func(i int) { work[i]() })

	check(json.NewEncoder(os.Stdout).Encode(map[string]any{
		"secs": time.Since(begun).Seconds(), "units": units.Load(), "bytes": volume.Load(), "requests": requests.Load(),
		"latencies_ms": latencies.ms,
	}))
}
