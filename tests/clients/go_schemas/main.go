// schemas (confluent | sr) BOOTSTRAP WRITER_URL READER_URL SOURCES COMPILED: the client programs that schemas.rs describes.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"log"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/descriptorpb"
	"google.golang.org/protobuf/types/dynamicpb"
)

type Customer struct {
	Name string `avro:"name" json:"name"`
}

type Order struct {
	ID       int      `avro:"id" json:"id"`
	Customer Customer `avro:"customer" json:"customer"`
	Placed   string   `avro:"placed" json:"placed"`
}

// A registry client. `kind` is the extension of the format's files.
type client interface {
	// Registers the order's schema, with its reference, for the `latest` topic.
	register(kind string)
	serialize(kind, topic string, inHeader bool, order any) *kgo.Record
	deserialize(kind string, record *kgo.Record, order any)
}

var (
	ctx                                                = context.Background()
	bootstrap, writerURL, readerURL, sources, compiled = os.Args[2], os.Args[3], os.Args[4], os.Args[5], os.Args[6]
)

func check(err error) {
	if err != nil {
		log.Panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func source(name string) string {
	return string(must(os.ReadFile(filepath.Join(sources, name))))
}

func referenceName(kind string) string {
	if kind == "avsc" {
		return "shop.Customer"
	}
	return "customer." + kind
}

func main() {
	var files descriptorpb.FileDescriptorSet
	check(proto.Unmarshal(must(os.ReadFile(filepath.Join(compiled, "order.binpb"))), &files))
	message := must(must(protodesc.NewFiles(&files)).FindDescriptorByName("shop.Events.Placed")).(protoreflect.MessageDescriptor)
	expected := Order{7, Customer{"Ada"}, "2026-01-02T03:04:05Z"}
	expectedMessage := dynamicpb.NewMessage(message)
	check(protojson.Unmarshal(must(json.Marshal(expected)), expectedMessage))

	registry := map[string]client{"confluent": confluent{}, "sr": franz{}}[os.Args[1]]
	kafka := must(kgo.NewClient(kgo.SeedBrokers(bootstrap), kgo.FetchMaxWait(100*time.Millisecond)))
	defer kafka.Close()
	var topics []string
	for kind, order := range map[string]any{"avsc": &expected, "proto": expectedMessage, "json": &expected} {
		registry.register(kind)
		for _, topic := range []string{kind + "-auto", kind + "-latest"} {
			for _, inHeader := range []bool{false, true} {
				check(kafka.ProduceSync(ctx, registry.serialize(kind, topic, inHeader, order)).FirstErr())
			}
			topics = append(topics, topic)
		}
	}

	kafka.AddConsumeTopics(topics...)
	for read := 0; read < 12; {
		fetches := kafka.PollFetches(ctx)
		check(fetches.Err())
		for _, record := range fetches.Records() {
			var order Order
			if kind, _, _ := strings.Cut(record.Topic, "-"); kind == "proto" {
				decoded := dynamicpb.NewMessage(message)
				registry.deserialize(kind, record, decoded)
				check(json.Unmarshal(must(protojson.Marshal(decoded)), &order))
			} else {
				registry.deserialize(kind, record, &order)
			}
			if order != expected || int64(len(record.Headers)) != record.Offset {
				log.Panicf("%s at offset %d: %+v, headers %v", record.Topic, record.Offset, order, record.Headers)
			}
			read++
		}
	}
	fmt.Println("ok")
}
