// Idempotent producers with acks=all, and producers over Alluvium's HTTP API.

package main

import (
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"log"
	"net/http"
	"sync/atomic"
	"time"
)

var (
	depth     = flag.Int("depth", 1, "the requests that a producer has in flight")
	rate      = flag.Int("rate", 0, "the requests per second of all producers together; reports their latencies")
	megabytes = flag.Int("megabytes", 1<<30, "how much to produce")
	keys      = flag.Int("keys", 0, "the number of keys to draw from")
	isGzip    = flag.Bool("gzip", false, "compress the batches")
	firstMs   = flag.Int("first-ms", 0, "the timestamp of the first batch; each further one is a millisecond later")
)

func nowMs() int { return int(time.Now().UnixMilli()) }

// produceError returns the first error code of a Produce response.
func produceError(r *reader) int {
	for range r.partitions() {
		if code := r.skip(4).i16(); code != 0 {
			return code
		}
		r.skip(24).length() // the offsets, and no record errors
		r.text()
		r.end()
	}
	return 0
}

func produce() mode {
	addresses := leaders()
	endOffsets(addresses)
	var sentBytes, sentBatches atomic.Int64
	timestamp := func() int {
		if *firstMs > 0 {
			return *firstMs + int(sentBatches.Add(1)) - 1
		}
		return nowMs()
	}
	attributes := 0
	if *isGzip {
		attributes = gzipAttribute
	}

	return func(i int) func() {
		leader := addresses[i%len(addresses)]
		c, partitions := dial(leader), partitionsOf(leader, addresses)
		own, payload, random := initProducer(c, ""), newBatch(attributes), seeded(i)
		sequences, next := make([]int, len(addresses)), 7*i
		perRequest := min(*width, len(partitions))
		requestBytes := int64(perRequest * len(payload.bytes))

		send := func() {
			w := c.begin(produceAPI).null().i16(-1).i32(30_000).length(1).text(*topic).length(perRequest)
			for range perRequest {
				partition := partitions[next%len(partitions)]
				next++
				if *keys > 0 {
					payload.drawKeys(random, *keys)
				}
				payload.stamp(own, sequences[partition], timestamp())
				sequences[partition] += *records
				w.i32(partition).length(len(payload.bytes)).raw(payload.bytes).end()
			}
			w.end()
			c.send()
			sentBytes.Add(requestBytes)
		}
		receive := func() {
			require("Produce", produceError(c.receive()))
			units.Add(int64(perRequest * *records))
			volume.Add(requestBytes)
			requests.Add(1)
		}

		if *rate > 0 {
			return func() { atFixedRate(i, func() { send(); receive() }) }
		}
		return func() {
			inFlight := 0
			for isRunning() && sentBytes.Load() < int64(*megabytes)*1e6 {
				send()
				if inFlight++; inFlight == *depth {
					receive()
					inFlight--
				}
			}
			for range inFlight {
				receive()
			}
		}
	}
}

// atFixedRate makes client i's share of the calls. Calls that a slow one has held up count from when they were due.
func atFixedRate(i int, call func()) {
	spacing := time.Second / time.Duration(*rate)
	for due := begun.Add(spacing * time.Duration(i)); isRunning(); due = due.Add(spacing * time.Duration(*clients)) {
		sent := due
		if wait := time.Until(due); wait > 0 {
			time.Sleep(wait)
			sent = time.Now()
		}
		call()
		noteLatency(sent)
	}
}

func produceOverHTTP() mode {
	var list []map[string]string
	random := seeded(0)
	for i := range *records {
		list = append(list, map[string]string{"key": fmt.Sprintf("%0*d", keyBytes, i), "value": event(random, i)})
	}
	body, err := json.Marshal(map[string]any{"records": list})
	check(err)
	const head = "POST /v1/topics/%s/records HTTP/1.1\r\nHost: %s\r\nContent-Type: application/json\r\nContent-Length: %d\r\n\r\n"
	request := append(fmt.Appendf(nil, head, *topic, *bootstrap, len(body)), body...)

	return func(int) func() {
		c := dial(*bootstrap)
		return func() {
			for isRunning() {
				_, err := c.socket.Write(request)
				check(err)
				response, err := http.ReadResponse(c.input, nil)
				check(err)
				text, err := io.ReadAll(response.Body)
				check(err)
				if response.StatusCode != http.StatusOK {
					log.Fatalf("%s: %s", response.Status, text)
				}
				units.Add(int64(*records))
				requests.Add(1)
			}
		}
	}
}
