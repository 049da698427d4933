package main

import (
	"context"
	"fmt"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
)

// share releases every tenth record once, and accepts each exactly once.
func share(topic string) {
	ctx, cancel := context.WithTimeout(context.Background(), 90*time.Second)
	defer cancel()
	c := client(kgo.ShareGroup(topic), kgo.ShareMaxRecords(20), kgo.DefaultProduceTopic(topic),
		kgo.ShareAckCallback(func(_ *kgo.Client, results kgo.ShareAckResults) { check(results.Error()) }))
	defer c.Close()
	_, err := kadm.NewClient(c).CreateTopic(ctx, 1, -1, nil, topic)
	check(err)
	c.AddConsumeTopics(topic)
	// A new queue begins at the end, so records keep coming.
	go func() {
		for ctx.Err() == nil {
			c.Produce(ctx, kgo.StringRecord("job"), nil)
			time.Sleep(5 * time.Millisecond)
		}
	}()
	accepted, again := map[int64]bool{}, 0
	for again < 30 {
		fetches := c.PollFetches(ctx)
		check(fetches.Err())
		fetches.EachRecord(func(record *kgo.Record) {
			if record.Offset%10 == 0 && record.DeliveryCount() == 1 {
				record.Ack(kgo.AckRelease)
				return
			}
			expect("accepted before", accepted[record.Offset], false)
			expect("delivered again", record.DeliveryCount() == 2, record.Offset%10 == 0)
			accepted[record.Offset] = true
			again += int(record.DeliveryCount()) - 1
			record.Ack(kgo.AckAccept)
		})
	}
	check(c.FlushAcks(ctx))
	fmt.Println("ok")
}
