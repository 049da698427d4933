// queue-load kafka|amqp ADDRESS,.. RATE CONSUMERS SECONDS offers records of 100 bytes to a queue, whose consumers accept them.
// Every second it prints how many acceptances there have been: confirmed ones for Kafka, sent ones for AMQP, which confirms none.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/twmb/franz-go/pkg/kgo"
)

// A producer stays at most `backlog` records ahead of the consumers, so that all work is for records that are finished.
const partitions, atOnce, backlog = 6, 500, 50_000

var (
	accepted atomic.Int64
	value    = make([]byte, 100)
	ctx      = context.Background()
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](result T, err error) T {
	check(err)
	return result
}

// kafka starts the consumers, and returns how to send a record.
func kafka(nodes []string, consumers int) func(int64) {
	for range consumers {
		client := must(kgo.NewClient(kgo.SeedBrokers(nodes...), kgo.ShareGroup("workers"), kgo.ConsumeTopics("jobs"), kgo.ShareMaxRecords(atOnce),
			kgo.ShareAckCallback(func(_ *kgo.Client, results kgo.ShareAckResults) { check(results.Error()) })))
		go func() {
			for {
				fetches := client.PollFetches(ctx)
				check(fetches.Err())
				client.MarkAcks(kgo.AckAccept)
				check(client.FlushAcks(ctx))
				accepted.Add(int64(fetches.NumRecords()))
			}
		}()
	}
	producer := must(kgo.NewClient(kgo.SeedBrokers(nodes...), kgo.ProducerBatchCompression(kgo.NoCompression())))
	return func(int64) {
		producer.Produce(ctx, &kgo.Record{Topic: "jobs", Value: value}, func(_ *kgo.Record, err error) { check(err) })
	}
}

// rabbit does the same with a quorum queue for each partition. Clients talk to the node that leads their queue.
func rabbit(nodes []string, consumers int) func(int64) {
	open := func(queue int) *amqp.Channel {
		return must(must(amqp.Dial("amqp://" + nodes[queue%len(nodes)])).Channel())
	}
	var producers [partitions]*amqp.Channel
	for queue := range producers {
		producers[queue] = open(queue)
		must(producers[queue].QueueDeclare(strconv.Itoa(queue), true, false, false, false, amqp.Table{"x-queue-type": "quorum"}))
		check(producers[queue].Confirm(false))
	}
	for consumer := range consumers {
		channel := open(consumer % partitions)
		check(channel.Qos(atOnce, 0, false))
		deliveries := must(channel.Consume(strconv.Itoa(consumer%partitions), "", false, false, false, false, nil))
		go func() {
			for delivery := range deliveries {
				if delivery.DeliveryTag%100 == 0 {
					check(delivery.Ack(true))
					accepted.Add(100)
				}
			}
		}()
	}
	return func(number int64) {
		queue := int(number / atOnce % partitions)
		check(producers[queue].Publish("", strconv.Itoa(queue), false, false, amqp.Publishing{Body: value, DeliveryMode: amqp.Persistent}))
	}
}

func main() {
	number := func(at int) int { return must(strconv.Atoi(os.Args[at])) }
	start := map[string]func([]string, int) func(int64){"kafka": kafka, "amqp": rabbit}[os.Args[1]]
	send, rate := start(strings.Split(os.Args[2], ","), number(4)), int64(number(3))
	go func() {
		sent, last := int64(0), time.Now()
		for now := range time.Tick(5 * time.Millisecond) {
			for due := min(sent+rate*now.Sub(last).Microseconds()/1e6, accepted.Load()+backlog); sent < due; sent++ {
				send(sent)
			}
			last = now
		}
	}()
	for range number(5) {
		time.Sleep(time.Second)
		fmt.Println(accepted.Load())
	}
}
