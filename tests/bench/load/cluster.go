// The lookups that precede a run. They are repeated while a new topic or coordinator is not ready.

package main

import (
	"fmt"
	"log"
	"time"
)

// untilReady repeats a request until it returns no error code.
func untilReady(what string, request func() (code int)) {
	for deadline := time.Now().Add(time.Minute); ; time.Sleep(20 * time.Millisecond) {
		code := request()
		if code == 0 {
			return
		}
		if time.Now().After(deadline) {
			log.Fatalf("%s still fails with error code %d after a minute", what, code)
		}
	}
}

// leaders returns the address of each partition's leader.
func leaders() (addresses []string) {
	const leaderNotAvailable = 5
	c := dial(*bootstrap)
	defer c.socket.Close()

	untilReady("Metadata", func() int {
		c.begin(metadataAPI).length(1).raw(make([]byte, 16)).text(*topic).end().i8(0).i8(0)
		r := c.call().skip(throttleBytes)

		brokers := map[int]string{}
		for range r.length() {
			id := r.i32()
			brokers[id] = fmt.Sprint(r.text(), ":", r.i32())
			r.text() // the rack
			r.end()
		}
		r.text()           // the cluster's ID
		r.skip(4).length() // the controller, and the number of topics

		code := r.i16()
		r.text()
		addresses = make([]string, r.skip(17).length())
		for range addresses {
			partition := r.skip(2).i32()
			if addresses[partition] = brokers[r.i32()]; addresses[partition] == "" {
				code = leaderNotAvailable
			}
			// The epoch, and three arrays of replicas.
			r.skip(4).skip(4 * r.length()).skip(4 * r.length()).skip(4 * r.length()).end()
		}
		return code
	})
	return addresses
}

func partitionsOf(leader string, leaders []string) (partitions []int) {
	for partition, address := range leaders {
		if address == leader {
			partitions = append(partitions, partition)
		}
	}
	return partitions
}

const (
	groupCoordinator = iota
	transactionCoordinator
)

func dialCoordinator(key string, kind int) *connection {
	c := dial(*bootstrap)
	defer c.socket.Close()

	var address string
	untilReady("FindCoordinator", func() int {
		c.begin(findCoordinatorAPI).text(key).i8(kind)
		r := c.call().skip(throttleBytes)
		code := r.i16()
		r.text()
		address = fmt.Sprint(r.skip(4).text(), ":", r.i32())
		return code
	})
	return dial(address)
}

type producer struct{ id, epoch int }

// initProducer takes an empty transactional ID for a producer that is only idempotent.
func initProducer(c *connection, transactionalID string) (assigned producer) {
	untilReady("InitProducerId", func() int {
		w := c.begin(initProducerIDAPI)
		if transactionalID == "" {
			w.null()
		} else {
			w.text(transactionalID)
		}
		w.i32(60_000)

		r := c.call().skip(throttleBytes)
		code := r.i16()
		assigned = producer{r.i64(), r.i16()}
		return code
	})
	return assigned
}

const latest = -1

func offsetAt(c *connection, partition, timestamp int) (code, offset int) {
	c.begin(listOffsetsAPI).i32(-1).i8(0).length(1).text(*topic).length(1).i32(partition).i32(-1).i64(timestamp).end().end()
	r := c.call().skip(throttleBytes)
	r.partitions()
	return r.skip(4).i16(), r.skip(8).i64()
}

// endOffsets returns the end of each partition. It waits for leaders that Metadata lists, but that do not serve yet.
func endOffsets(leaders []string) []int {
	ends, connections := make([]int, len(leaders)), map[string]*connection{}
	for partition, leader := range leaders {
		if connections[leader] == nil {
			connections[leader] = dial(leader)
			defer connections[leader].socket.Close()
		}
		untilReady("ListOffsets", func() (code int) {
			code, ends[partition] = offsetAt(connections[leader], partition, latest)
			return code
		})
	}
	return ends
}
