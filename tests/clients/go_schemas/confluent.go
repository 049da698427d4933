package main

import (
	"strings"

	"github.com/confluentinc/confluent-kafka-go/v2/kafka"
	"github.com/confluentinc/confluent-kafka-go/v2/schemaregistry"
	"github.com/confluentinc/confluent-kafka-go/v2/schemaregistry/serde"
	"github.com/confluentinc/confluent-kafka-go/v2/schemaregistry/serde/avrov2"
	"github.com/confluentinc/confluent-kafka-go/v2/schemaregistry/serde/jsonschema"
	"github.com/confluentinc/confluent-kafka-go/v2/schemaregistry/serde/protobuf"
	"github.com/twmb/franz-go/pkg/kgo"
)

// Confluent's serializers and deserializers.
type confluent struct{}

// A new client has an empty cache.
func (confluent) client(url string) schemaregistry.Client {
	return must(schemaregistry.NewClient(schemaregistry.NewConfig(url)))
}

func (c confluent) register(kind string) {
	registry, subject := c.client(writerURL), "customer."+kind
	schemaType := map[string]string{"avsc": "AVRO", "proto": "PROTOBUF", "json": "JSON"}[kind]
	must(registry.Register(subject, schemaregistry.SchemaInfo{Schema: source(subject), SchemaType: schemaType}, false))
	references := []schemaregistry.Reference{{Name: referenceName(kind), Subject: subject, Version: 1}}
	order := schemaregistry.SchemaInfo{Schema: source("order." + kind), SchemaType: schemaType, References: references}
	must(registry.Register(kind+"-latest-value", order, false))
}

func (c confluent) serialize(kind, topic string, inHeader bool, order any) *kgo.Record {
	registry, config := c.client(writerURL), *serde.NewSerializerConfig()
	config.UseLatestVersion = strings.HasSuffix(topic, "-latest")
	config.AutoRegisterSchemas = !config.UseLatestVersion && !inHeader
	var serializer serde.Serializer
	var base *serde.BaseSerializer
	switch kind {
	case "avsc":
		it := must(avrov2.NewSerializer(registry, serde.ValueSerde, &avrov2.SerializerConfig{SerializerConfig: config}))
		serializer, base = it, &it.BaseSerializer
	case "proto":
		it := must(protobuf.NewSerializer(registry, serde.ValueSerde, &protobuf.SerializerConfig{SerializerConfig: config}))
		serializer, base = it, &it.BaseSerializer
	case "json":
		validating := &jsonschema.SerializerConfig{SerializerConfig: config, EnableValidation: true}
		it := must(jsonschema.NewSerializer(registry, serde.ValueSerde, validating))
		serializer, base = it, &it.BaseSerializer
	}
	if inHeader {
		base.SchemaIDSerializer = serde.HeaderSchemaIDSerializer
	}
	headers, value, err := serializer.SerializeWithHeaders(topic, order)
	check(err)
	record := &kgo.Record{Topic: topic, Value: value}
	for _, header := range headers {
		record.Headers = append(record.Headers, kgo.RecordHeader(header))
	}
	return record
}

func (c confluent) deserialize(kind string, record *kgo.Record, order any) {
	registry := c.client(readerURL)
	var deserializer serde.Deserializer
	switch kind {
	case "avsc":
		deserializer = must(avrov2.NewDeserializer(registry, serde.ValueSerde, avrov2.NewDeserializerConfig()))
	case "proto":
		deserializer = must(protobuf.NewDeserializer(registry, serde.ValueSerde, protobuf.NewDeserializerConfig()))
	case "json":
		deserializer = must(jsonschema.NewDeserializer(registry, serde.ValueSerde, &jsonschema.DeserializerConfig{EnableValidation: true}))
	}
	var headers []kafka.Header
	for _, header := range record.Headers {
		headers = append(headers, kafka.Header(header))
	}
	check(deserializer.DeserializeWithHeadersInto(record.Topic, headers, record.Value, order))
}
