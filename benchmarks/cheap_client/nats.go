package main

import (
	"context"
	"fmt"
	"strconv"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

// As many messages as one pull of RocketMQ's stock consumer can commit.
const messagesPerAck = 32

// As many messages as the pulls of eight queues request together.
const messagesRequested = 256

// NATS JetStream. A topic is a stream, and the server named n0 is the first of the addresses.
type jetStream struct {
	options
	addresses []string
	topic     string
}

func (j jetStream) connect(ctx context.Context, server string) (jetstream.JetStream, error) {
	number, err := strconv.Atoi(server[min(1, len(server)):])
	if err != nil {
		return nil, fmt.Errorf("stream %s has no leader", j.topic)
	}
	connection, err := nats.Connect("nats://"+j.addresses[number], func(o *nats.Options) error {
		o.User, o.Password, o.Secure, o.TLSConfig = j.user, j.secret, j.tls != nil, j.tls
		return nil
	})
	if err != nil {
		return nil, err
	}
	context.AfterFunc(ctx, connection.Close)
	return jetstream.New(connection, jetstream.WithPublishAsyncMaxPending(2*unacknowledgedMax))
}

// connectToLeader connects to the stream's leader, because another server would have to forward each message.
func (j jetStream) connectToLeader(ctx context.Context) (jetstream.JetStream, error) {
	first, err := j.connect(ctx, "n0")
	if err != nil {
		return nil, err
	}
	defer first.Conn().Close()
	stream, err := first.Stream(ctx, j.topic)
	if err != nil {
		return nil, err
	}
	return j.connect(ctx, stream.CachedInfo().Cluster.Leader)
}

func (j jetStream) manage(command string) error {
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Second)
	defer cancel()
	js, err := j.connect(ctx, "n0")
	if err != nil {
		return err
	}
	if command == "delete" {
		return js.DeleteStream(context.Background(), j.topic)
	}
	_, err = js.CreateStream(ctx, jetstream.StreamConfig{
		Name: j.topic, Subjects: []string{j.topic + ".*"}, Storage: jetstream.FileStorage, Replicas: 3,
	})
	return err
}

func (j jetStream) subscribe(ctx context.Context, to *listener) error {
	js, err := j.connectToLeader(ctx)
	if err != nil {
		return err
	}
	for group := 0; group < j.groups && err == nil; group++ {
		err = j.consume(ctx, js, group, to)
	}
	return err
}

func (j jetStream) consume(ctx context.Context, js jetstream.JetStream, group int, to *listener) error {
	config := jetstream.ConsumerConfig{Durable: groupName(j.topic, group), MaxAckPending: -1}
	perAck := 1
	if j.consumer == "" {
		config.AckPolicy, perAck = jetstream.AckAllPolicy, messagesPerAck
	}
	consumer, err := js.CreateConsumer(ctx, j.topic, config)
	if err != nil {
		return err
	}
	// A consumer elects a leader of its own. On a follower of the stream, it would get each message later.
	leader := js.Conn().ConnectedServerName()
	for info := consumer.CachedInfo(); info.Cluster.Leader != leader; {
		placement := fmt.Appendf(nil, `{"placement":{"preferred":%q}}`, leader)
		if err := js.Conn().Publish("$JS.API.CONSUMER.LEADER.STEPDOWN."+j.topic+"."+config.Durable, placement); err != nil {
			return err
		}
		time.Sleep(200 * time.Millisecond)
		if info, err = consumer.Info(ctx); err != nil {
			return err
		}
	}
	count := 0
	consuming, err := consumer.Consume(func(message jetstream.Msg) {
		if count++; count%perAck == 0 {
			if err := message.Ack(); err != nil {
				to.failed(err)
			}
		}
		to.received(group, message.Data())
	}, jetstream.PullMaxMessages(messagesRequested))
	if err == nil {
		context.AfterFunc(ctx, consuming.Stop)
	}
	return err
}

type natsProducer struct {
	ctx      context.Context
	js       jetstream.JetStream
	subjects []string
	sent     int
	futures  chan jetstream.PubAckFuture
}

func (j jetStream) producer(ctx context.Context) (producer, error) {
	js, err := j.connectToLeader(ctx)
	p := &natsProducer{ctx: ctx, js: js, futures: make(chan jetstream.PubAckFuture, 2*unacknowledgedMax)}
	for queue := range j.queues {
		p.subjects = append(p.subjects, fmt.Sprintf("%s.%d", j.topic, queue))
	}
	return p, err
}

func (p *natsProducer) subject() string {
	p.sent++
	return p.subjects[p.sent%len(p.subjects)]
}

func (p *natsProducer) send(body []byte, count int) error {
	for range count {
		future, err := p.js.PublishAsync(p.subject(), body)
		if err != nil {
			return err
		}
		p.futures <- future
	}
	return nil
}

func (p *natsProducer) await() (int, error) {
	future := <-p.futures
	select {
	case <-future.Ok():
		return 1, nil
	case err := <-future.Err():
		return 0, err
	case <-p.ctx.Done():
		return 0, p.ctx.Err()
	}
}

func (p *natsProducer) call(body []byte) error {
	_, err := p.js.Publish(p.ctx, p.subject(), body)
	return err
}
