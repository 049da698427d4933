package main

import (
	"context"
	"fmt"
	"os"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
)

// copyInTransactions copies the values of one topic into another, each with "copy of " before it. Every second transaction is aborted, and its
// records are read again. A reader of committed records finds each copy once and in order.
func copyInTransactions(in, out, id string) {
	ctx, cancel := context.WithTimeout(context.Background(), 60*time.Second)
	defer cancel()
	writer := client()
	defer writer.Close()
	created, err := kadm.NewClient(writer).CreateTopics(ctx, 1, -1, nil, in, out)
	check(err)
	check(created.Error())
	var wanted []string
	for n := range 1000 {
		value := fmt.Sprint(n)
		writer.Produce(ctx, &kgo.Record{Topic: in, Value: []byte(value)}, func(_ *kgo.Record, err error) { check(err) })
		wanted = append(wanted, "copy of "+value)
	}
	check(writer.Flush(ctx))

	session, err := kgo.NewGroupTransactSession(kgo.SeedBrokers(os.Args[1]), rack, kgo.TransactionalID(id), kgo.ConsumerGroup(id), kgo.ConsumeTopics(in))
	check(err)
	defer session.Close()
	for round, copied := 0, 0; copied < len(wanted); round++ {
		read := session.PollRecords(ctx, 100)
		check(read.Err())
		var copies []*kgo.Record
		for record := range read.RecordsAll() {
			copies = append(copies, &kgo.Record{Topic: out, Value: append([]byte("copy of "), record.Value...)})
		}
		check(session.Begin())
		check(session.ProduceSync(ctx, copies...).FirstErr())
		committed, err := session.End(ctx, round%2 == 1)
		check(err)
		if committed {
			copied += len(copies)
		}
	}

	end := "the end"
	check(writer.ProduceSync(ctx, &kgo.Record{Topic: out, Value: []byte(end)}).FirstErr())
	reader := client(kgo.ConsumeTopics(out), kgo.FetchIsolationLevel(kgo.ReadCommitted()))
	defer reader.Close()
	var found []string
	for !slices.Contains(found, end) {
		read := reader.PollFetches(ctx)
		check(read.Err())
		read.EachRecord(func(record *kgo.Record) { found = append(found, string(record.Value)) })
	}
	expect("copies", found, append(wanted, end))
	fmt.Println("ok")
}
