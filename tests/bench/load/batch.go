// Record batches of JSON events.

package main

import (
	"bufio"
	"bytes"
	"compress/gzip"
	"fmt"
	"hash/crc32"
	"math/rand/v2"
	"os"
	"strings"
)

// The positions of a batch's fields.
const (
	lengthAt          = 8
	crcAt             = 17
	attributesAt      = 21
	lastOffsetDeltaAt = 23
	baseTimestampAt   = 27
	maxTimestampAt    = 35
	producerIDAt      = 43
	producerEpochAt   = 51
	baseSequenceAt    = 53
	recordCountAt     = 57
	headerBytes       = 61
)

const (
	gzipAttribute          = 1
	transactionalAttribute = 16
	keyBytes               = 10
)

var (
	castagnoli = crc32.MakeTable(crc32.Castagnoli)
	words      = strings.Fields("search cart checkout login view click scroll refund review share mobile desktop berlin lisbon osaka lima")
)

func seeded(seed int) *rand.Rand { return rand.New(rand.NewPCG(uint64(seed), 0)) }

func event(random *rand.Rand, i int) string {
	word := func() string { return words[random.IntN(len(words))] }
	return fmt.Sprintf(
		`{"id":"%016x","seq":%d,"time":%d,"user":"user-%06d","type":"%s","device":"%s","city":"%s","cents":%d,"path":"/%s/%s/%d","ok":true}`,
		random.Uint64(), i, 1_799_000_000_000+7*i, random.IntN(1e6), word(), word(), word(), random.IntN(1e5), word(), word(), random.IntN(1e4))
}

func printEvents(count int) {
	output, random := bufio.NewWriter(os.Stdout), seeded(0)
	for i := range count {
		fmt.Fprintln(output, event(random, i))
	}
	check(output.Flush())
}

type batch struct {
	bytes []byte
	// Where each record's key is, unless the batch is compressed.
	keysAt []int
}

func newBatch(attributes int) batch {
	var body writer
	var keysAt []int
	random := seeded(0)
	for i := range *records {
		var record writer
		record.i8(0).varint(0).varint(i).varint(keyBytes)
		keyAt := len(record.bytes)
		value := event(random, i)
		record.raw(fmt.Appendf(nil, "%0*d", keyBytes, i)).varint(len(value)).raw([]byte(value)).varint(0)

		body.varint(len(record.bytes))
		keysAt = append(keysAt, headerBytes+len(body.bytes)+keyAt)
		body.raw(record.bytes)
	}

	if attributes&gzipAttribute != 0 {
		var compressed bytes.Buffer
		compressor := gzip.NewWriter(&compressed)
		_, err := compressor.Write(body.bytes)
		check(err)
		check(compressor.Close())
		body.bytes, keysAt = compressed.Bytes(), nil
	}

	var w writer
	w.i64(0).i32(headerBytes - lengthAt - 4 + len(body.bytes)).i32(-1).i8(2).i32(0).i16(attributes).i32(*records - 1)
	w.raw(make([]byte, recordCountAt-baseTimestampAt)).i32(*records).raw(body.bytes)
	return batch{w.bytes, keysAt}
}

// drawKeys gives each record one of `count` keys.
func (b batch) drawKeys(random *rand.Rand, count int) {
	for _, at := range b.keysAt {
		key := random.IntN(count)
		for digit := keyBytes - 1; digit >= 0; digit-- {
			b.bytes[at+digit] = byte('0' + key%10)
			key /= 10
		}
	}
}

// stamp fills in the fields that change with each request.
func (b batch) stamp(by producer, sequence, timestamp int) {
	be.PutUint64(b.bytes[baseTimestampAt:], uint64(timestamp))
	be.PutUint64(b.bytes[maxTimestampAt:], uint64(timestamp))
	be.PutUint64(b.bytes[producerIDAt:], uint64(by.id))
	be.PutUint16(b.bytes[producerEpochAt:], uint16(by.epoch))
	be.PutUint32(b.bytes[baseSequenceAt:], uint32(sequence))
	be.PutUint32(b.bytes[crcAt:], crc32.Checksum(b.bytes[attributesAt:], castagnoli))
}
