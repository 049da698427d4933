// Consumers, and lookups by time. All partitions must have the same leader.

package main

import (
	"flag"
	"log"
)

var (
	isTail = flag.Bool("tail", false, "follow the end of the topic in a fetch session, instead of replaying a share of each partition")
	spanMs = flag.Int("span-ms", 1, "the times after -first-ms that list-offsets asks for")
)

// A consumer's position in each partition, and its fetch session.
type consumer struct {
	*connection
	offsets        []int
	session, epoch int
}

// fetch lists the given partitions in a request, and returns those that had records.
func (c *consumer) fetch(partitions []int) (advanced []int) {
	const maxWaitMs, minBytes, maxBytes, partitionMaxBytes = 100, 1, 50 << 20, 1 << 20
	w := c.begin(fetchAPI).i32(-1).i32(maxWaitMs).i32(minBytes).i32(maxBytes).i8(0).i32(c.session).i32(c.epoch)
	w.length(min(len(partitions), 1))
	if len(partitions) > 0 {
		w.text(*topic).length(len(partitions))
		for _, partition := range partitions {
			w.i32(partition).i32(-1).i64(c.offsets[partition]).i32(-1).i64(-1).i32(partitionMaxBytes).end()
		}
		w.end()
	}
	w.length(0).text("")

	r := c.call().skip(throttleBytes)
	require("Fetch", r.i16())
	if c.session = r.i32(); c.session != 0 {
		c.epoch++
	}
	requests.Add(1)

	for range r.length() {
		r.text()
		for range r.length() {
			partition := r.i32()
			require("Fetch", r.i16())
			// The offsets, the aborted transactions and the preferred replica.
			r.skip(24).skip(17 * r.length()).skip(4)
			if c.count(partition, r.take(r.length())) {
				advanced = append(advanced, partition)
			}
			r.end()
		}
		r.end()
	}
	return advanced
}

// count moves past the whole batches in `data`, and returns whether there were any.
func (c *consumer) count(partition int, data []byte) bool {
	var size, count int
	for rest := data; len(rest) >= headerBytes; rest = data[size:] {
		batchBytes := lengthAt + 4 + int(be.Uint32(rest[lengthAt:]))
		if batchBytes > len(rest) {
			break
		}
		c.offsets[partition] = int(be.Uint64(rest)) + int(be.Uint32(rest[lastOffsetDeltaAt:])) + 1
		count += int(be.Uint32(rest[recordCountAt:]))
		size += batchBytes
	}
	units.Add(int64(count))
	volume.Add(int64(size))
	return size > 0
}

func fetch() mode {
	addresses := leaders()
	leader := addresses[0]
	all, ends := partitionsOf(leader, addresses), endOffsets(addresses)

	return func(i int) func() {
		c := consumer{connection: dial(leader), offsets: make([]int, len(ends))}
		if *isTail {
			copy(c.offsets, ends)
			changed := c.fetch(all)
			if c.session == 0 {
				log.Fatal("the broker created no fetch session")
			}
			return func() {
				for isRunning() {
					changed = c.fetch(changed)
				}
			}
		}

		const noSession = -1
		c.epoch = noSession
		for partition, end := range ends {
			c.offsets[partition] = end * i / *clients
		}
		return func() {
			for isRunning() {
				var unfinished []int
				for partition, end := range ends {
					if c.offsets[partition] < end*(i+1) / *clients {
						unfinished = append(unfinished, partition)
					}
				}
				if len(unfinished) == 0 {
					return
				}
				c.fetch(unfinished)
			}
		}
	}
}

// listOffsets searches a partition that one producer has filled with -first-ms and -records, and checks each result.
func listOffsets() mode {
	leader := leaders()[0]
	return func(i int) func() {
		c, random := dial(leader), seeded(nowMs()+i)
		return func() {
			for isRunning() {
				elapsedMs := random.IntN(*spanMs)
				code, offset := offsetAt(c, 0, *firstMs+elapsedMs)
				require("ListOffsets", code)
				if offset != elapsedMs**records {
					log.Fatalf("ListOffsets returned %d instead of %d", offset, elapsedMs**records)
				}
				units.Add(1)
			}
		}
	}
}
