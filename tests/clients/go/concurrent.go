package main

import (
	"context"
	"fmt"
	"strconv"
	"sync"

	"github.com/twmb/franz-go/pkg/kgo"
)

// The two steps of a case in ../on_a_cluster.rs, which describes them.

const spread = 12

func writeConcurrently(count string) {
	transactions, err := strconv.Atoi(count)
	check(err)
	ctx := context.Background()
	padding := []kgo.RecordHeader{{Key: "padding", Value: make([]byte, 300)}}
	codecs := map[string]kgo.CompressionCodec{
		"none": kgo.NoCompression(), "gzip": kgo.GzipCompression(), "snappy": kgo.SnappyCompression(),
		"lz4": kgo.Lz4Compression(), "zstd": kgo.ZstdCompression(),
	}
	var producers sync.WaitGroup
	for name, codec := range codecs {
		producers.Go(func() {
			producer := client(kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.TransactionalID(name), kgo.ProducerBatchCompression(codec))
			defer producer.Close()
			for round := range transactions {
				var records []*kgo.Record
				for partition := range int32(spread) {
					value := []byte(fmt.Sprint(name, " ", round, " ", partition))
					for _, topic := range []string{"all", "last"} {
						records = append(records, &kgo.Record{Topic: topic, Partition: partition, Key: []byte("key"), Value: value, Headers: padding})
					}
				}
				check(producer.BeginTransaction())
				check(producer.ProduceSync(ctx, records...).FirstErr())
				check(producer.EndTransaction(ctx, kgo.TransactionEndTry(round%4 != 2)))
			}
		})
	}
	producers.Wait()
}

func readCommitted(topic, end string) {
	consumer := client(kgo.ConsumeTopics(topic), kgo.FetchIsolationLevel(kgo.ReadCommitted()))
	defer consumer.Close()
	for ends := 0; ends < spread; {
		read := consumer.PollFetches(context.Background())
		check(read.Err())
		for record := range read.RecordsAll() {
			fmt.Println(string(record.Value))
			if string(record.Value) == end {
				ends++
			}
		}
	}
}
