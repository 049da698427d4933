package main

import (
	"context"
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

// member is a consumer that prints the lines of members.rs until stdin ends. Each setting is KEY=MILLISECONDS.
func member(group, topic string, settings []string) {
	assigned := func(_ context.Context, _ *kgo.Client, given map[string][]int32) {
		for _, partition := range given[topic] {
			fmt.Println("assigned", partition)
		}
	}
	options := []kgo.Opt{kgo.SeedBrokers(strings.Split(os.Args[1], ",")...), kgo.ConsumerGroup(group), kgo.ConsumeTopics(topic),
		kgo.OnPartitionsAssigned(assigned), kgo.WithLogger(kgo.BasicLogger(os.Stderr, kgo.LogLevelWarn, nil))}

	known := map[string]func(time.Duration) kgo.GroupOpt{
		"session.timeout.ms":      kgo.SessionTimeout,
		"heartbeat.interval.ms":   kgo.HeartbeatInterval,
		"auto.commit.interval.ms": kgo.AutoCommitInterval,
	}
	for _, setting := range settings {
		key, value, _ := strings.Cut(setting, "=")
		duration, err := time.ParseDuration(value + "ms")
		check(err)
		options = append(options, known[key](duration))
	}

	consumer, err := kgo.NewClient(options...)
	check(err)
	defer consumer.Close()

	reading, done := context.WithCancel(context.Background())
	go func() {
		io.Copy(io.Discard, os.Stdin)
		done()
	}()
	for {
		fetches := consumer.PollFetches(reading)
		if reading.Err() != nil {
			return
		}
		fetches.EachError(func(_ string, _ int32, err error) { fmt.Println("error", err) })
		fetches.EachRecord(func(record *kgo.Record) { fmt.Println("record", record.Partition, record.Offset) })
	}
}
