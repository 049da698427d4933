// Offset commits and transactions.

package main

import (
	"flag"
	"fmt"
	"time"
)

var isVersion2 = flag.Bool("v2", false, "use the transaction protocol of Kafka 4's Java client (KIP-890)")

func firstPartitionError(r *reader) int {
	r.skip(throttleBytes).partitions()
	return r.skip(4).i16()
}

// commit gives each client a group, which commits the offsets of -width partitions.
func commit() mode {
	return func(i int) func() {
		group := fmt.Sprint(*topic, "-", i)
		c := dialCoordinator(group, groupCoordinator)
		commitAt := func(offset int) int {
			w := c.begin(offsetCommitAPI).text(group).i32(-1).text("").null().length(1).text(*topic).length(*width)
			for partition := range *width {
				w.i32(partition).i64(offset).i32(-1).text("").end()
			}
			w.end()
			return firstPartitionError(c.call())
		}
		untilReady("OffsetCommit", func() int { return commitAt(0) })

		return func() {
			for offset := 1; isRunning(); offset++ {
				require("OffsetCommit", commitAt(offset))
				units.Add(1)
			}
		}
	}
}

// retryWhileEnding repeats a request while the previous transaction is still being completed, or a coordinator loads.
func retryWhileEnding(api string, request func() (code int)) {
	const loadInProgress, notAvailable, notCoordinator, notEnoughReplicas, concurrentTransactions = 14, 15, 16, 19, 51
	for deadline := time.Now().Add(time.Minute); ; {
		switch code := request(); code {
		case loadInProgress, notAvailable, notCoordinator, notEnoughReplicas, concurrentTransactions:
			if time.Now().After(deadline) {
				require(api, code)
			}
			time.Sleep(time.Millisecond)
		default:
			require(api, code)
			return
		}
	}
}

// transact runs transactions that write to -width partitions of one broker, and commit an offset.
func transact() mode {
	addresses := leaders()
	endOffsets(addresses)
	produceAPI, txnOffsetCommitAPI, endTxnAPI := produceAPI, txnOffsetCommitAPI, endTxnAPI
	if *isVersion2 {
		produceAPI.version, txnOffsetCommitAPI.version, endTxnAPI.version = 12, 5, 5
	}

	return func(i int) func() {
		name, leader := fmt.Sprint(*topic, "-", i), addresses[i%len(addresses)]
		transactions, groups, log := dialCoordinator(name, transactionCoordinator), dialCoordinator(name, groupCoordinator), dial(leader)
		own, payload, sequence := initProducer(transactions, name), newBatch(transactionalAttribute), 0

		var partitions []int
		for led, k := partitionsOf(leader, addresses), 0; k < *width; k++ {
			partitions = append(partitions, led[(i+k)%len(led)])
		}

		once := func(offset int) {
			if !*isVersion2 {
				retryWhileEnding("AddPartitionsToTxn", func() int {
					w := transactions.begin(addPartitionsAPI).text(name).i64(own.id).i16(own.epoch).length(1).text(*topic).length(len(partitions))
					for _, partition := range partitions {
						w.i32(partition)
					}
					w.end()
					return firstPartitionError(transactions.call())
				})
			}

			payload.stamp(own, sequence, nowMs())
			retryWhileEnding("Produce", func() int {
				w := log.begin(produceAPI).text(name).i16(-1).i32(30_000).length(1).text(*topic).length(len(partitions))
				for _, partition := range partitions {
					w.i32(partition).length(len(payload.bytes)).raw(payload.bytes).end()
				}
				w.end()
				return produceError(log.call())
			})
			sequence += *records

			if !*isVersion2 {
				retryWhileEnding("AddOffsetsToTxn", func() int {
					transactions.begin(addOffsetsAPI).text(name).i64(own.id).i16(own.epoch).text(name)
					return transactions.call().skip(throttleBytes).i16()
				})
			}
			retryWhileEnding("TxnOffsetCommit", func() int {
				w := groups.begin(txnOffsetCommitAPI).text(name).text(name).i64(own.id).i16(own.epoch).i32(-1).text("").null()
				w.length(1).text(*topic).length(1).i32(0).i64(offset).i32(-1).null().end().end()
				return firstPartitionError(groups.call())
			})

			retryWhileEnding("EndTxn", func() int {
				transactions.begin(endTxnAPI).text(name).i64(own.id).i16(own.epoch).i8(1)
				r := transactions.call().skip(throttleBytes)
				code := r.i16()
				if *isVersion2 && code == 0 {
					own, sequence = producer{r.i64(), r.i16()}, 0
				}
				return code
			})
		}
		once(0)

		return func() {
			for offset := 1; isRunning(); offset++ {
				once(offset)
				units.Add(1)
			}
		}
	}
}
