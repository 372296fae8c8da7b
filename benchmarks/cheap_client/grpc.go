package main

import (
	"bufio"
	"bytes"
	"context"
	"crypto/hmac"
	"crypto/sha1"
	"encoding/binary"
	"fmt"
	"net"
	"slices"
	"sync"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/protobuf/encoding/protowire"
)

const (
	statusOK, statusNoMessage = 20000, 40401
	// Java's push consumer caches this many messages, each until its acknowledgement is confirmed. With the receive and
	// the Telemetry stream, that would be two more calls than the broker allows at once.
	cachedMax = 1024 - 2
	window    = 1 << 30
)

// A broker that speaks RocketMQ 5's gRPC protocol. The calls have the fields and headers of Java's client.
type grpc struct {
	options
	address, topic string
}

// A channel is the HTTP/2 connection of one client. One goroutine may start calls while another reads.
type channel struct {
	*grpc
	socket   net.Conn
	input    *bufio.Reader
	framer   *http2.Framer
	clientID string

	lock            sync.Mutex // for the following fields
	output, headers bytes.Buffer
	encoder         *hpack.Encoder
	stream          uint32
	date, signature string
	calls           map[uint32]*call
}

type call struct {
	method string
	data   []byte
}

func (g *grpc) connect(ctx context.Context) (*channel, error) {
	socket, err := g.dial(ctx, g.address, "h2")
	if err != nil {
		return nil, err
	}
	c := &channel{grpc: g, socket: socket, input: bufio.NewReaderSize(socket, 1<<20), stream: 1, calls: map[uint32]*call{}}
	c.clientID, c.encoder = fmt.Sprintf("bench@%x", keys.Add(1)), hpack.NewEncoder(&c.headers)
	c.framer = http2.NewFramer(&c.output, c.input)
	c.framer.SetReuseFrames()
	return c, c.write(func() {
		c.output.WriteString(http2.ClientPreface)
		c.framer.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize, Val: window})
		c.framer.WriteWindowUpdate(0, window)
	})
}

// write sends the frames that fill adds to the output.
func (c *channel) write(fill func()) error {
	c.lock.Lock()
	defer c.lock.Unlock()
	fill()
	_, err := c.output.WriteTo(c.socket)
	return err
}

// start begins a call. The requests in flight are far smaller than the broker's flow-control windows.
func (c *channel) start(method string, request []byte) error {
	return c.write(func() {
		if date := time.Now().UTC().Format("20060102T150405Z"); date != c.date {
			mac := hmac.New(sha1.New, []byte(c.secret))
			mac.Write([]byte(date))
			c.date, c.signature = date, fmt.Sprintf(
				"MQv2-HMAC-SHA1 Credential=%s, SignedHeaders=x-mq-date-time, Signature=%X", c.user, mac.Sum(nil))
		}
		fields := []string{
			":authority", c.address, ":path", "/apache.rocketmq.v2.MessagingService/" + method, ":method", "POST",
			":scheme", "http", "content-type", "application/grpc", "te", "trailers",
			"user-agent", "grpc-java-netty/1.50.0", "x-mq-language", "JAVA", "x-mq-protocol", "v2",
			"x-mq-request-id", fmt.Sprintf("%036x", keys.Add(1)), "x-mq-client-version", "5.2.2",
			"x-mq-client-id", c.clientID, "x-mq-namespace", "", "x-mq-date-time", c.date,
			"grpc-accept-encoding", "gzip",
		}
		if method != "Telemetry" { // that stream lasts for the whole load
			fields = append(fields, "grpc-timeout", fmt.Sprintf("%du", 22_999_999-c.stream%1000))
		}
		if c.user != "" {
			fields = append(fields, "authorization", c.signature)
		}
		c.headers.Reset()
		for pair := range slices.Chunk(fields, 2) {
			c.encoder.WriteField(hpack.HeaderField{Name: pair[0], Value: pair[1]})
		}
		c.framer.WriteHeaders(http2.HeadersFrameParam{StreamID: c.stream, BlockFragment: c.headers.Bytes(), EndHeaders: true})
		framed := append(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(request))), request...)
		c.framer.WriteData(c.stream, method != "Telemetry", framed)
		c.calls[c.stream] = &call{method: method}
		c.stream += 2
	})
}

// next returns the method and the messages of the next successful response. That of a Telemetry stream is its first.
func (c *channel) next() (method string, messages [][]byte, err error) {
	for err == nil {
		frame, readErr := c.framer.ReadFrame()
		if readErr != nil {
			return "", nil, readErr
		}
		id := frame.Header().StreamID
		c.lock.Lock()
		current := c.calls[id]
		c.lock.Unlock()
		hasEnded := false
		switch frame := frame.(type) {
		case *http2.SettingsFrame:
			if !frame.IsAck() {
				err = c.write(func() { c.framer.WriteSettingsAck() })
			}
		case *http2.PingFrame:
			if !frame.IsAck() {
				err = c.write(func() { c.framer.WritePing(true, frame.Data) })
			}
		case *http2.DataFrame:
			current.data, hasEnded = append(current.data, frame.Data()...), current.method == "Telemetry"
			if frame.Length >= 1<<14 { // most bytes arrive in full frames, and the window covers the others
				err = c.write(func() { c.framer.WriteWindowUpdate(0, frame.Length) })
			}
		case *http2.HeadersFrame:
			hasEnded = frame.StreamEnded()
		case *http2.RSTStreamFrame, *http2.GoAwayFrame:
			err = fmt.Errorf("the broker sent %v", frame)
		}
		if hasEnded && err == nil {
			c.lock.Lock()
			delete(c.calls, id)
			c.lock.Unlock()
			messages, err = current.result()
			return current.method, messages, err
		}
	}
	return "", nil, err
}

func (c *call) result() (messages [][]byte, err error) {
	for data := c.data; len(data) > 0; {
		end := 5 + binary.BigEndian.Uint32(data[1:])
		messages, data = append(messages, data[5:end]), data[end:]
	}
	if len(messages) > 0 {
		if code := numberAt(messages[0], 1, 1); code == statusOK || code == statusNoMessage && c.method == "ReceiveMessage" {
			return messages, nil
		}
	}
	return nil, fmt.Errorf("%s was rejected: %q", c.method, c.data)
}

// nested encodes a string, or a message that consists of the parts, as a field.
func nested(field protowire.Number, parts ...[]byte) []byte {
	return protowire.AppendBytes(protowire.AppendTag(nil, field, protowire.BytesType), slices.Concat(parts...))
}

func number(field protowire.Number, value uint64) []byte {
	return protowire.AppendVarint(protowire.AppendTag(nil, field, protowire.VarintType), value)
}

func resource(field protowire.Number, name string) []byte {
	return nested(field, nested(2, []byte(name)))
}

// valueAt returns the value at a path of field numbers, or nil.
func valueAt(message []byte, path ...protowire.Number) []byte {
	for len(path) > 0 && len(message) > 0 {
		field, kind, tagBytes := protowire.ConsumeTag(message)
		value := message[tagBytes:]
		if field != path[0] {
			message = value[protowire.ConsumeFieldValue(field, kind, value):]
		} else if message, path = value, path[1:]; kind == protowire.BytesType {
			message, _ = protowire.ConsumeBytes(value)
		}
	}
	return message
}

func numberAt(message []byte, path ...protowire.Number) uint64 {
	value, _ := protowire.ConsumeVarint(valueAt(message, path...))
	return value
}

func (g *grpc) producer(ctx context.Context) (producer, error) { return g.connect(ctx) }

func (c *channel) send(body []byte, count int) (err error) {
	for ; count > 0 && err == nil; count-- {
		born := time.Now()
		system := nested(3, nested(1, []byte("TagA")), nested(3, fmt.Appendf(nil, "01%032X", keys.Add(1))), number(5, 1),
			number(6, 1), nested(7, number(1, uint64(born.Unix())), number(2, uint64(born.Nanosecond()))),
			nested(8, []byte("bench")))
		err = c.start("SendMessage", nested(1, resource(1, c.topic), system, nested(4, body)))
	}
	return err
}

func (c *channel) await() (int, error) {
	_, _, err := c.next()
	return 1, err
}

func (c *channel) call(body []byte) error {
	if err := c.send(body, 1); err != nil {
		return err
	}
	_, err := c.await()
	return err
}

// ask makes a call while no other is in flight, and returns the first message of its response.
func (c *channel) ask(method string, request []byte) ([]byte, error) {
	if err := c.start(method, request); err != nil {
		return nil, err
	}
	_, messages, err := c.next()
	if err != nil {
		return nil, err
	}
	return messages[0], nil
}

// subscribe starts a push consumer for each group, which takes the size of its receives from the broker's settings.
func (g *grpc) subscribe(ctx context.Context, to *listener) error {
	for group := range g.groups {
		c, err := g.connect(ctx)
		if err != nil {
			return err
		}
		name := resource(1, groupName(g.topic, group))
		subscription := nested(6, name, nested(2, resource(1, g.topic), nested(2, everything)))
		settings, err := c.ask("Telemetry", nested(2, number(1, 2), subscription))
		if err != nil {
			return err
		}
		// A new group starts at the end, so it must start before the first send.
		if _, err := c.ask("ReceiveMessage", g.receive(name, 1, 0)); err != nil {
			return err
		}
		go func() { to.failed(c.consume(group, name, numberAt(settings, 2, 6, 4), to)) }()
	}
	return nil
}

var everything = slices.Concat(number(1, 1), nested(2, []byte("*")))

func (g *grpc) receive(group []byte, count, waitSeconds uint64) []byte {
	return slices.Concat(group, nested(2, resource(1, g.topic)), nested(3, everything), number(4, count), number(6, 1),
		nested(7, number(1, waitSeconds)), nested(8, fmt.Appendf(nil, "%036x", keys.Add(1))))
}

// consume keeps one receive in flight while the cache has room, and acknowledges each message without waiting.
func (c *channel) consume(group int, name []byte, batch uint64, to *listener) error {
	var cached uint64
	var received [][]byte
	for isReceiving, topic := false, resource(2, c.topic); ; {
		if !isReceiving && cached < cachedMax {
			isReceiving = true
			if err := c.start("ReceiveMessage", c.receive(name, min(batch, cachedMax-cached), 20)); err != nil {
				return err
			}
		}
		for _, message := range received {
			to.unconfirmed.Add(1)
			to.received(group, valueAt(message, 4))
			entry := nested(3, nested(1, valueAt(message, 3, 3)), nested(2, valueAt(message, 3, 12)))
			if err := c.start("AckMessage", slices.Concat(name, topic, entry)); err != nil {
				return err
			}
		}
		method, responses, err := c.next()
		if err != nil {
			return err
		}
		received = received[:0]
		if method == "AckMessage" {
			cached--
			to.unconfirmed.Add(-1)
			continue
		}
		for _, response := range responses {
			if message := valueAt(response, 2); len(message) > 0 {
				received = append(received, message)
			}
		}
		isReceiving, cached = false, cached+uint64(len(received))
	}
}
