package main

import (
	"bufio"
	"bytes"
	"context"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"net"
	"os"
	"regexp"
	"strings"
	"sync/atomic"
	"time"
)

const (
	pullNotFound   = 19
	commitInterval = 5 * time.Second
	// The position of the body in a stored message whose hosts have IPv4 addresses.
	bodyAt = 88

	trailer   = `"language":"JAVA","opaque":%d,"serializeTypeCurrentRPC":"JSON","version":479}`
	heartbeat = `{"code":34,"flag":0,` + trailer
	commit    = `{"code":15,"extFields":{"queueId":"%d","commitOffset":"%d","topic":%q,"consumerGroup":%q},"flag":2,` +
		trailer
	membership = `{"clientID":"127.0.0.1@bench","producerDataSet":[],"consumerDataSet":[{"groupName":%q,` +
		`"consumeType":"CONSUME_PASSIVELY","messageModel":"CLUSTERING","consumeFromWhere":"CONSUME_FROM_FIRST_OFFSET",` +
		`"subscriptionDataSet":[{"topic":%q,"subString":"*","expressionType":"TAG","subVersion":1}]}]}`
)

// The last digits of the next UNIQ_KEY.
var keys atomic.Int64

func init() { keys.Store(time.Now().UnixNano()) }

// A broker that speaks RocketMQ's remoting protocol, and the headers to replay as format strings.
type remoting struct {
	address, topic, group string
	send, pull            string
}

func newRemoting(address, topic, frames string) (client, error) {
	recorded, err := os.ReadFile(frames)
	if err != nil {
		return nil, err
	}
	r := &remoting{address: address, topic: topic, group: "bench_" + topic}
	for line := range bytes.Lines(recorded) {
		var frame struct {
			Kind, Variant, Header string
			Signed                bool
		}
		if err := json.Unmarshal(line, &frame); err != nil {
			return nil, err
		}
		switch {
		case frame.Signed:
		case frame.Kind == "send" && frame.Variant == "ascii":
			r.send = withFields(frame.Header, "b", topic, "e", "%[1]d", "g", "%[2]d", "opaque", "%[3]d")
			r.send = regexp.MustCompile(`[0-9A-F]{16}(\\u0002WAIT)`).ReplaceAllString(r.send, "%016[4]X$1")
		case frame.Kind == "pull" && frame.Variant == "all" && strings.Contains(frame.Header, `"sysFlag":"3"`):
			r.pull = withFields(frame.Header, "topic", topic, "consumerGroup", r.group, "subVersion", "1",
				"queueId", "%[1]d", "opaque", "%[1]d", "queueOffset", "%[2]d", "commitOffset", "%[3]d")
		}
	}
	if !strings.Contains(r.send, "%016[4]X") || r.pull == "" {
		return nil, fmt.Errorf("%s has no send with a UNIQ_KEY, or no pull that commits", frames)
	}
	return r, nil
}

// withFields replaces values in a JSON header, and keeps all other bytes. It takes pairs of a name and a value.
func withFields(header string, pairs ...string) string {
	for at := 0; at < len(pairs); at += 2 {
		header = regexp.MustCompile(`("`+pairs[at]+`":"?)[^",]*`).ReplaceAllString(header, "${1}"+pairs[at+1])
	}
	return header
}

type connection struct {
	*remoting
	socket net.Conn
	input  *bufio.Reader
	output []byte
	sent   int
}

type response struct {
	Code, Flag, Opaque int
	ExtFields          struct {
		NextBeginOffset int64 `json:",string"`
	}
}

func (r *remoting) connect(ctx context.Context, bufferBytes int) (*connection, error) {
	socket, err := net.Dial("tcp", r.address)
	if err != nil {
		return nil, err
	}
	context.AfterFunc(ctx, func() { socket.Close() })
	return &connection{remoting: r, socket: socket, input: bufio.NewReaderSize(socket, bufferBytes)}, nil
}

// add adds a request to those that flush will write.
func (c *connection) add(body []byte, header string, values ...any) {
	at := len(c.output)
	c.output = fmt.Appendf(binary.BigEndian.AppendUint64(c.output, 0), header, values...)
	binary.BigEndian.PutUint32(c.output[at+4:], uint32(len(c.output)-at-8))
	c.output = append(c.output, body...)
	binary.BigEndian.PutUint32(c.output[at:], uint32(len(c.output)-at-4))
}

func (c *connection) flush() error {
	_, err := c.socket.Write(c.output)
	c.output = c.output[:0]
	return err
}

// read returns the next frame, whose bytes are valid until the next read.
func (c *connection) read() (header, body []byte, err error) {
	frame, err := c.input.Peek(4)
	if err != nil {
		return nil, nil, err
	}
	if frame, err = c.input.Peek(4 + int(binary.BigEndian.Uint32(frame))); err != nil {
		return nil, nil, err
	}
	c.input.Discard(len(frame))
	end := 8 + binary.BigEndian.Uint32(frame[4:])&0xFFFFFF
	return frame[8:end], frame[end:], nil
}

func (r *remoting) producer(ctx context.Context) (producer, error) {
	return r.connect(ctx, 128<<10)
}

func (c *connection) send(body []byte, count int) error {
	born := time.Now().UnixMilli()
	for range count {
		c.sent++
		key := keys.Add(1)
		c.add(body, c.remoting.send, c.sent%queues, born, c.sent, key)
	}
	return c.flush()
}

func (c *connection) await() (int, error) {
	count := 0
	for ; count == 0 || c.input.Buffered() > 0; count++ {
		header, _, err := c.read()
		if err != nil {
			return 0, err
		}
		if !bytes.Contains(header, []byte(`"code":0,`)) {
			return 0, fmt.Errorf("a send was rejected: %s", header)
		}
	}
	return count, nil
}

func (c *connection) call(body []byte) error {
	if err := c.send(body, 1); err != nil {
		return err
	}
	_, err := c.await()
	return err
}

func (r *remoting) subscribe(ctx context.Context, received func([]byte), failed func(error)) error {
	c, err := r.connect(ctx, 1<<20)
	if err != nil {
		return err
	}
	c.add(fmt.Appendf(nil, membership, r.group, r.topic), heartbeat, queues)
	for queue := range queues {
		c.add(nil, r.pull, queue, 0, 0)
	}
	go func() { failed(c.consume(received)) }()
	return nil
}

// consume keeps one pull waiting on each queue. Its request id is the queue's.
func (c *connection) consume(received func([]byte)) error {
	var offsets [queues]int64
	for committed := time.Now(); ; {
		if len(c.output) > 0 && c.input.Buffered() == 0 {
			if err := c.flush(); err != nil {
				return err
			}
		}
		header, records, err := c.read()
		if err != nil {
			return err
		}
		var said response
		if err := json.Unmarshal(header, &said); err != nil {
			return err
		}
		if said.Flag&1 == 0 { // a request of the broker, which announces the group's new member
			continue
		}
		if said.Code != 0 && said.Code != pullNotFound {
			return fmt.Errorf("the consumer's request was rejected: %s", header)
		}
		queue := said.Opaque
		if queue == queues { // the heartbeat
			continue
		}
		for ; len(records) > 0; records = records[binary.BigEndian.Uint32(records):] {
			received(records[bodyAt : bodyAt+bodyBytes])
		}
		// A stock consumer pulls again before its listener has finished, so it commits the batch before this one.
		c.add(nil, c.pull, queue, said.ExtFields.NextBeginOffset, offsets[queue])
		offsets[queue] = said.ExtFields.NextBeginOffset
		if time.Since(committed) > commitInterval {
			committed = time.Now()
			for queue, offset := range offsets {
				c.add(nil, commit, queue, offset, c.topic, c.group, queues)
			}
		}
	}
}
