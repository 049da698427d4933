// The encoding of Kafka's protocol, in its flexible versions, and connections.

package main

import (
	"bufio"
	"encoding/binary"
	"io"
	"net"
)

var be = binary.BigEndian

type writer struct{ bytes []byte }

func (w *writer) i8(v int) *writer     { w.bytes = append(w.bytes, byte(v)); return w }
func (w *writer) i16(v int) *writer    { w.bytes = be.AppendUint16(w.bytes, uint16(v)); return w }
func (w *writer) i32(v int) *writer    { w.bytes = be.AppendUint32(w.bytes, uint32(v)); return w }
func (w *writer) i64(v int) *writer    { w.bytes = be.AppendUint64(w.bytes, uint64(v)); return w }
func (w *writer) varint(v int) *writer { w.bytes = binary.AppendVarint(w.bytes, int64(v)); return w }
func (w *writer) raw(v []byte) *writer { w.bytes = append(w.bytes, v...); return w }
func (w *writer) length(n int) *writer {
	w.bytes = binary.AppendUvarint(w.bytes, uint64(n+1))
	return w
}
func (w *writer) text(v string) *writer { return w.length(len(v)).raw([]byte(v)) }
func (w *writer) null() *writer         { return w.i8(0) }

// end closes a structure, with no tagged fields.
func (w *writer) end() *writer { return w.i8(0) }

type reader struct{ bytes []byte }

func (r *reader) take(n int) []byte {
	taken := r.bytes[:max(n, 0)]
	r.bytes = r.bytes[len(taken):]
	return taken
}

func (r *reader) uvarint() int {
	value, size := binary.Uvarint(r.bytes)
	r.take(size)
	return int(value)
}

func (r *reader) skip(n int) *reader { r.take(n); return r }
func (r *reader) i16() int           { return int(int16(be.Uint16(r.take(2)))) }
func (r *reader) i32() int           { return int(int32(be.Uint32(r.take(4)))) }
func (r *reader) i64() int           { return int(be.Uint64(r.take(8))) }
func (r *reader) length() int        { return r.uvarint() - 1 }
func (r *reader) text() string       { return string(r.take(r.length())) }

// end skips a structure's tagged fields.
func (r *reader) end() {
	for range r.uvarint() {
		r.uvarint()
		r.take(r.uvarint())
	}
}

// partitions reads the start of an array with one topic, and returns the number of that topic's partitions.
func (r *reader) partitions() int {
	r.length()
	r.text()
	return r.length()
}

type api struct{ key, version int }

var (
	produceAPI         = api{0, 9}
	fetchAPI           = api{1, 12}
	listOffsetsAPI     = api{2, 6}
	metadataAPI        = api{3, 12}
	offsetCommitAPI    = api{8, 8}
	findCoordinatorAPI = api{10, 3}
	initProducerIDAPI  = api{22, 2}
	addPartitionsAPI   = api{24, 3}
	addOffsetsAPI      = api{25, 3}
	endTxnAPI          = api{26, 3}
	txnOffsetCommitAPI = api{28, 3}
)

// The size of the throttle time, with which most responses begin.
const throttleBytes = 4

type connection struct {
	socket   net.Conn
	input    *bufio.Reader
	request  writer
	response []byte
}

func dial(address string) *connection {
	socket, err := net.Dial("tcp", address)
	check(err)
	return &connection{socket: socket, input: bufio.NewReaderSize(socket, 16<<10)}
}

// begin writes a request's header, and returns the writer for its body.
func (c *connection) begin(of api) *writer {
	const clientID = "load"
	c.request.bytes = c.request.bytes[:0]
	return c.request.i32(0).i16(of.key).i16(of.version).i32(1).i16(len(clientID)).raw([]byte(clientID)).end()
}

func (c *connection) send() {
	frame := c.request.end().bytes
	be.PutUint32(frame, uint32(len(frame)-4))
	_, err := c.socket.Write(frame)
	check(err)
}

// receive returns the body of the next response. It is valid until the next call.
func (c *connection) receive() *reader {
	var prefix [4]byte
	_, err := io.ReadFull(c.input, prefix[:])
	check(err)

	size := int(be.Uint32(prefix[:]))
	if size > cap(c.response) {
		c.response = make([]byte, size+size/4)
	}
	_, err = io.ReadFull(c.input, c.response[:size])
	check(err)

	const correlationIDBytes = 4
	body := &reader{c.response[correlationIDBytes:size]}
	body.end()
	return body
}

func (c *connection) call() *reader {
	c.send()
	return c.receive()
}
