package main

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
)

// transactConcurrently runs one producer per codec, each with short transactions back to back over two replicated topics. One topic keeps
// every record, and the other is compacted until only the producers' emptied last batches are left of the transactions.
func transactConcurrently() {
	const spread, transactions = 12, 40
	ctx, cancel := context.WithTimeout(context.Background(), 150*time.Second)
	defer cancel()
	manual := kgo.RecordPartitioner(kgo.ManualPartitioner())
	writer := client(manual, kgo.ProducerBatchCompression(kgo.NoCompression()))
	defer writer.Close()
	compacted := map[string]*string{
		"cleanup.policy": kadm.StringPtr("compact"), "internal.segment.bytes": kadm.StringPtr("4000"),
		"min.cleanable.dirty.ratio": kadm.StringPtr("0.01"),
	}
	for topic, configs := range map[string]map[string]*string{"all": nil, "last": compacted} {
		created, err := kadm.NewClient(writer).CreateTopic(ctx, spread, 3, configs, topic)
		check(err)
		check(created.Err)
	}
	record := func(topic string, partition int32, value string) *kgo.Record {
		// franz-go sends a batch uncompressed unless the codec makes it smaller
		padding := []kgo.RecordHeader{{Key: "padding", Value: make([]byte, 300)}}
		return &kgo.Record{Topic: topic, Partition: partition, Key: []byte("key"), Value: []byte(value), Headers: padding}
	}

	codecs := []kgo.CompressionCodec{
		kgo.NoCompression(), kgo.GzipCompression(), kgo.SnappyCompression(), kgo.Lz4Compression(), kgo.ZstdCompression(),
	}
	committed := make([][]string, len(codecs))
	var producers sync.WaitGroup
	for id, codec := range codecs {
		producers.Go(func() {
			producer := client(manual, kgo.TransactionalID(fmt.Sprint("producer-", id)), kgo.ProducerBatchCompression(codec))
			defer producer.Close()
			for round := range transactions {
				commits := round%4 != 3
				var records []*kgo.Record
				for partition := range int32(spread) {
					value := fmt.Sprint(id, " ", round, " ", partition)
					records = append(records, record("all", partition, value), record("last", partition, value))
					if commits {
						committed[id] = append(committed[id], value)
					}
				}
				check(producer.BeginTransaction())
				check(producer.ProduceSync(ctx, records...).FirstErr())
				check(producer.EndTransaction(ctx, kgo.TransactionEndTry(commits)))
			}
		})
	}
	producers.Wait()

	// Reads the committed records up to new last ones, which also close the segments before them.
	reads := 0
	readAll := func(topic string) (found []string) {
		reads++
		end := fmt.Sprint("end ", reads)
		for partition := range int32(spread) {
			check(writer.ProduceSync(ctx, record(topic, partition, end)).FirstErr())
		}
		reader := client(kgo.ConsumeTopics(topic), kgo.FetchIsolationLevel(kgo.ReadCommitted()))
		defer reader.Close()
		for ends := 0; ends < spread; {
			read := reader.PollFetches(ctx)
			check(read.Err())
			for record := range read.RecordsAll() {
				if value := string(record.Value); value == end {
					ends++
				} else if !strings.HasPrefix(value, "end ") {
					found = append(found, value)
				}
			}
		}
		slices.Sort(found)
		return found
	}
	expect("committed records", readAll("all"), slices.Sorted(slices.Values(slices.Concat(committed...))))
	for len(readAll("last")) > 0 {
		time.Sleep(100 * time.Millisecond)
	}
	fmt.Println("ok")
}
