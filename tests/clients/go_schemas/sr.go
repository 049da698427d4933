package main

import (
	"encoding/json"
	"log"
	"slices"
	"strings"

	"github.com/hamba/avro/v2"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sr"
	"google.golang.org/protobuf/proto"
)

// franz-go's package sr, which has a registry client and the wire format, but no codecs.
type franz struct{}

var (
	wire       sr.ConfluentHeader
	types      = map[string]sr.SchemaType{"avsc": sr.TypeAvro, "proto": sr.TypeProtobuf, "json": sr.TypeJSON}
	orderIndex = []int{1, 2}
)

func (franz) schema(kind string) sr.Schema {
	references := []sr.SchemaReference{{Name: referenceName(kind), Subject: "customer." + kind, Version: 1}}
	return sr.Schema{Schema: source("order." + kind), Type: types[kind], References: references}
}

func (f franz) register(kind string) {
	registry, subject := must(sr.NewClient(sr.URLs(writerURL))), "customer."+kind
	must(registry.CreateSchema(ctx, subject, sr.Schema{Schema: source(subject), Type: types[kind]}))
	order := must(registry.CreateSchema(ctx, kind+"-latest-value", f.schema(kind)))
	if users := must(registry.SchemaReferences(ctx, subject, 1)); len(users) != 1 || users[0].ID != order.ID {
		log.Panicf("%s is referenced by %+v", subject, users)
	}
	if result := must(registry.CheckCompatibility(ctx, order.Subject, -1, f.schema(kind))); !result.Is {
		log.Panicf("%s is incompatible with itself: %+v", order.Subject, result)
	}
}

// Parses an Avro schema after its references.
func parseAvro(registry *sr.Client, schema sr.Schema, cache *avro.SchemaCache) avro.Schema {
	for _, reference := range schema.References {
		parseAvro(registry, must(registry.SchemaByVersion(ctx, reference.Subject, reference.Version)).Schema, cache)
	}
	return must(avro.ParseWithCache(schema.Schema, "", cache))
}

func (f franz) serialize(kind, topic string, inHeader bool, order any) *kgo.Record {
	registry, subject := must(sr.NewClient(sr.URLs(writerURL))), topic+"-value"
	var found sr.SubjectSchema
	switch {
	case strings.HasSuffix(topic, "-latest"):
		found = must(registry.SchemaByVersion(ctx, subject, -1))
	case inHeader:
		found = must(registry.LookupSchema(ctx, subject, f.schema(kind)))
	default:
		found = must(registry.CreateSchema(ctx, subject, f.schema(kind)))
	}
	var payload []byte
	var index []int
	switch kind {
	case "avsc":
		payload = must(avro.Marshal(parseAvro(registry, found.Schema, &avro.SchemaCache{}), order))
	case "proto":
		payload, index = must(proto.Marshal(order.(proto.Message))), orderIndex
	case "json":
		payload = must(json.Marshal(order))
	}
	if inHeader {
		header := kgo.RecordHeader{Key: "__value_schema_id", Value: must(wire.AppendEncodeGUID(nil, found.GUID, index))}
		return &kgo.Record{Topic: topic, Value: payload, Headers: []kgo.RecordHeader{header}}
	}
	return &kgo.Record{Topic: topic, Value: append(must(wire.AppendEncode(nil, found.ID, index)), payload...)}
}

func (franz) deserialize(kind string, record *kgo.Record, order any) {
	registry, framed := must(sr.NewClient(sr.URLs(readerURL))), record.Value
	if len(record.Headers) > 0 {
		framed = slices.Concat(record.Headers[0].Value, record.Value)
	}
	id, guid, payload, err := wire.DecodeIDOrGUID(framed)
	check(err)
	var schema sr.Schema
	if guid == "" {
		schema = must(registry.SchemaByID(ctx, id))
	} else {
		schema = must(registry.SchemaByGUID(ctx, guid)).Schema
	}
	if schema.Type != types[kind] || len(schema.References) != 1 {
		log.Panicf("%s has the schema %+v", record.Topic, schema)
	}
	switch kind {
	case "avsc":
		check(avro.Unmarshal(parseAvro(registry, schema, &avro.SchemaCache{}), payload, order))
	case "proto":
		_, payload, err = wire.DecodeIndex(payload, len(orderIndex))
		check(err)
		check(proto.Unmarshal(payload, order.(proto.Message)))
	case "json":
		check(json.Unmarshal(payload, order))
	}
}
