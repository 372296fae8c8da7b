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
	pollingTimeout = 210
	// The request ids of heartbeats and commits, and of acknowledgements. Lower ones name a group and a queue.
	otherID, ackID = 1 << 30, 1<<30 + 1
	commitInterval = 5 * time.Second
	// Positions in a stored message whose hosts have IPv4 addresses.
	queueIDAt, queueOffsetAt, bodyAt = 12, 20, 88

	trailer   = `"language":"JAVA","opaque":%d,"serializeTypeCurrentRPC":"JSON","version":479}`
	heartbeat = `{"code":34,"flag":0,` + trailer
	commit    = `{"code":15,"extFields":{"queueId":"%d","commitOffset":"%d","topic":%q,"consumerGroup":%q},"flag":2,` +
		trailer
	pop = `{"code":200050,"extFields":{"queueId":"-1","bornTime":"%d","initMode":"0","pollTime":"15000",` +
		`"maxMsgNums":"32","invisibleTime":"60000","bname":"broker-a","topic":%q,"consumerGroup":%q,"exp":"*",` +
		`"expType":"TAG","order":"false"},"flag":0,` + trailer
	ack = `{"code":200051,"extFields":{"queueId":"%[1]d","offset":"%[2]d","bname":"broker-a","topic":%[3]q,` +
		`"consumerGroup":%[4]q,"extraInfo":"%[5]d %[6]d 60000 %[7]d 0 broker-a %[1]d %[2]d"},"flag":0,` +
		`"language":"JAVA","opaque":%[8]d,"serializeTypeCurrentRPC":"JSON","version":479}`
	membership = `{"clientID":"127.0.0.1@bench","producerDataSet":[],"consumerDataSet":[{"groupName":%q,` +
		`"consumeType":"CONSUME_PASSIVELY","messageModel":"CLUSTERING","consumeFromWhere":"CONSUME_FROM_FIRST_OFFSET",` +
		`"subscriptionDataSet":[{"topic":%q,"subString":"*","expressionType":"TAG","subVersion":1}]}]}`
)

// The last digits of the next UNIQ_KEY.
var keys atomic.Int64

func init() { keys.Store(time.Now().UnixNano()) }

// The next offset of each group in each queue, by address and topic. A topic can take several loads in turn.
var pulledTo = map[[2]string][]int64{}

// A broker that speaks RocketMQ's remoting protocol, and the headers to replay as format strings.
type remoting struct {
	options
	address, topic string
	send, pull     string
}

func newRemoting(o options, address, topic, frames string) (client, error) {
	recorded, err := os.ReadFile(frames)
	if err != nil {
		return nil, err
	}
	if o.user != "" {
		return nil, fmt.Errorf("only gRPC calls can be signed")
	}
	r := &remoting{options: o, address: address, topic: topic}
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
			r.pull = withFields(frame.Header, "topic", topic, "consumerGroup", "%[4]s", "subVersion", "1",
				"queueId", "%[1]d", "opaque", "%[5]d", "queueOffset", "%[2]d", "commitOffset", "%[3]d")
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
	err    error // of the first write that failed
}

type response struct {
	Code, Flag, Opaque int
	ExtFields          struct {
		NextBeginOffset, PopTime, ReviveQid int64 `json:",string"`
	}
}

func (r *remoting) connect(ctx context.Context, bufferBytes int) (*connection, error) {
	socket, err := r.dial(ctx, r.address)
	if err != nil {
		return nil, err
	}
	return &connection{remoting: r, socket: socket, input: bufio.NewReaderSize(socket, bufferBytes)}, nil
}

// add adds a request to those that flush will write, or writes it at once as a stock client does.
func (c *connection) add(body []byte, header string, values ...any) {
	at := len(c.output)
	c.output = fmt.Appendf(binary.BigEndian.AppendUint64(c.output, 0), header, values...)
	binary.BigEndian.PutUint32(c.output[at+4:], uint32(len(c.output)-at-8))
	c.output = append(c.output, body...)
	binary.BigEndian.PutUint32(c.output[at:], uint32(len(c.output)-at-4))
	if c.consumer != "" {
		c.flush()
	}
}

func (c *connection) flush() error {
	if len(c.output) > 0 && c.err == nil {
		_, c.err = c.socket.Write(c.output)
	}
	c.output = c.output[:0]
	return c.err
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
		c.add(body, c.remoting.send, c.sent%c.queues, born, c.sent, key)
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

// subscribe serves all groups over one connection, as one Java process does.
func (r *remoting) subscribe(ctx context.Context, to *listener) error {
	c, err := r.connect(ctx, 1<<20)
	if err != nil {
		return err
	}
	groups := make([]string, r.groups)
	for group := range groups {
		groups[group] = groupName(r.topic, group)
		c.add(fmt.Appendf(nil, membership, groups[group], r.topic), heartbeat, otherID)
	}
	start := c.startPulls
	if r.consumer == "pop" {
		start = c.startPops
	}
	handle := start(groups, to)
	go func() { to.failed(c.consume(handle, to)) }()
	return nil
}

// consume passes the response to each pull or pop to handle.
func (c *connection) consume(handle func(said response, records []byte), to *listener) error {
	for {
		if c.input.Buffered() == 0 {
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
		switch {
		case said.Flag&1 == 0: // a request of the broker, which announces the group's new member
		case said.Code != 0 && said.Code != pullNotFound && said.Code != pollingTimeout:
			return fmt.Errorf("the consumer's request was rejected: %s", header)
		case said.Opaque == ackID:
			to.unconfirmed.Add(-1)
		case said.Opaque != otherID:
			handle(said, records)
		}
	}
}

// startPulls keeps one pull of each group waiting on each queue.
func (c *connection) startPulls(groups []string, to *listener) func(response, []byte) {
	place, committed := [2]string{c.address, c.topic}, time.Now()
	if pulledTo[place] == nil {
		pulledTo[place] = make([]int64, len(groups)*c.queues)
	}
	offsets := pulledTo[place]
	for id, offset := range offsets {
		c.add(nil, c.pull, id%c.queues, offset, offset, groups[id/c.queues], id)
	}
	return func(said response, records []byte) {
		id, next := said.Opaque, said.ExtFields.NextBeginOffset
		// A stock consumer pulls again before its listener has finished, so it commits the batch before this one.
		c.add(nil, c.pull, id%c.queues, next, offsets[id], groups[id/c.queues], id)
		offsets[id] = next
		for ; len(records) > 0; records = records[binary.BigEndian.Uint32(records):] {
			to.received(id/c.queues, records[bodyAt:bodyAt+bodyBytes])
		}
		if time.Since(committed) > commitInterval {
			committed = time.Now()
			for id, offset := range offsets {
				c.add(nil, commit, id%c.queues, offset, c.topic, groups[id/c.queues], otherID)
			}
		}
	}
}

// startPops keeps one pop of each group waiting on all queues, and acknowledges each message without waiting.
func (c *connection) startPops(groups []string, to *listener) func(response, []byte) {
	for group, name := range groups {
		c.add(nil, pop, time.Now().UnixMilli(), c.topic, name, group)
	}
	return func(said response, records []byte) {
		group, fields := said.Opaque, said.ExtFields
		c.add(nil, pop, time.Now().UnixMilli(), c.topic, groups[group], group)
		starts := map[uint32]uint64{}
		for ; len(records) > 0; records = records[binary.BigEndian.Uint32(records):] {
			queue, offset := binary.BigEndian.Uint32(records[queueIDAt:]), binary.BigEndian.Uint64(records[queueOffsetAt:])
			if _, isKnown := starts[queue]; !isKnown {
				starts[queue] = offset
			}
			to.unconfirmed.Add(1)
			to.received(group, records[bodyAt:bodyAt+bodyBytes])
			c.add(nil, ack, queue, offset, c.topic, groups[group], starts[queue], fields.PopTime, fields.ReviveQid, ackID)
		}
	}
}
