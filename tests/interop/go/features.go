package main

import (
	"context"
	"fmt"
	"strings"
	"time"

	rocketmq "github.com/apache/rocketmq-client-go/v2"
	"github.com/apache/rocketmq-client-go/v2/consumer"
	"github.com/apache/rocketmq-client-go/v2/primitive"
	"github.com/apache/rocketmq-client-go/v2/producer"
)

const traceTopic = "RMQ_SYS_TRACE_TOPIC"

// delays sends with the levels of 1 and 5 seconds. Each message says when it was sent.
func (s *suite) delays() (string, error) {
	topic, p, err := s.begin("delay")
	if err != nil {
		return "", err
	}
	defer p.Shutdown()
	box, c, err := s.consume("delay", topic, consumer.MessageSelector{})
	if err != nil {
		return "", err
	}
	defer c.Shutdown()
	waits := []int64{1000, 5000}
	var sent []string
	count, err := lasting(func(number int) error {
		body := fmt.Sprintf("%d %d %d", number, waits[number%2], time.Now().UnixMilli())
		sent = append(sent, body)
		return sendUntilDone(p, primitive.NewMessage(topic, []byte(body)).WithDelayTimeLevel(number%2+1))
	})
	if err != nil {
		return "", err
	}
	if err := box.await(sent); err != nil {
		return "", err
	}
	for _, message := range box.all() {
		var number, wait, sentAt int64
		if _, err := fmt.Sscan(string(message.Body), &number, &wait, &sentAt); err != nil {
			continue // the first one
		}
		if message.StoreTimestamp < sentAt+wait {
			return "", fmt.Errorf("%s was there after %d ms", message.Body, message.StoreTimestamp-sentAt)
		}
	}
	return fmt.Sprintf("%d came after 1 or 5 s, none early", count), nil
}

func (s *suite) sqlFilter() (string, error) {
	topic, p, err := s.begin("sql")
	if err != nil {
		return "", err
	}
	defer p.Shutdown()
	selector := consumer.MessageSelector{Type: consumer.SQL92, Expression: "amount > 3 AND colour IS NOT NULL"}
	box, c, err := s.consume("sql", topic, selector)
	if err != nil {
		return "", err
	}
	defer c.Shutdown()
	var wanted []string
	count, err := lasting(func(number int) error {
		body := fmt.Sprint(number)
		message := primitive.NewMessage(topic, []byte(body))
		message.WithProperty("amount", fmt.Sprint(number%8))
		if number%3 > 0 {
			message.WithProperty("colour", "blue")
		}
		if number%8 > 3 && number%3 > 0 {
			wanted = append(wanted, body)
		}
		return sendUntilDone(p, message)
	})
	if err != nil {
		return "", err
	}
	if err := box.await(wanted); err != nil {
		return "", err
	}
	if len(box.bodies()) != len(wanted) {
		return "", fmt.Errorf("filtered %v", box.bodies())
	}
	return fmt.Sprintf("%d of %d matched", len(wanted), count), nil
}

// compressed sends bodies above 4 KiB, which the client compresses.
func (s *suite) compressed() (string, error) {
	topic := s.topic("compressed")
	p, err := s.producer("compressed")
	if err != nil {
		return "", err
	}
	defer p.Shutdown()
	var sent []string
	count, err := lasting(func(number int) error {
		body := strings.Repeat(fmt.Sprintf("compressed-%d ", number), 1000)
		sent = append(sent, body)
		return sendUntilDone(p, primitive.NewMessage(topic, []byte(body)))
	})
	if err != nil {
		return "", err
	}
	box, c, err := s.consume("compressed", topic, consumer.MessageSelector{})
	if err != nil {
		return "", err
	}
	defer c.Shutdown()
	if err := box.await(sent); err != nil {
		return "", err
	}
	for _, message := range box.all() {
		if int(message.StoreSize) > len(message.Body)/10 {
			return "", fmt.Errorf("%d bytes are stored as %d", len(message.Body), message.StoreSize)
		}
	}
	return fmt.Sprintf("%d of 13 KB each, stored in a tenth of that", count), nil
}

// polled takes messages from a pull consumer, which knows how far its group is.
func (s *suite) polled() (string, error) {
	topic, p, err := s.begin("polled")
	if err != nil {
		return "", err
	}
	defer p.Shutdown()
	c, err := rocketmq.NewPullConsumer(consumer.WithGroupName(s.group("polled")), consumer.WithInstance("c_polled"),
		consumer.WithCredentials(consumerKeys),
		consumer.WithNsResolver(primitive.NewPassthroughResolver([]string{s.namesrv})),
		consumer.WithConsumeFromWhere(consumer.ConsumeFromFirstOffset), consumer.WithPullBatchSize(32))
	if err != nil {
		return "", err
	}
	if err := c.Subscribe(topic, consumer.MessageSelector{}); err != nil {
		return "", err
	}
	if err := c.Start(); err != nil {
		return "", err
	}
	defer c.Shutdown()
	box := newInbox()
	over := make(chan struct{})
	defer close(over)
	go func() {
		for {
			select {
			case <-over:
				return
			default:
			}
			if taken, err := c.Poll(context.Background(), time.Second); err == nil {
				box.add(taken.GetMsgList())
				c.ACK(context.Background(), taken, consumer.ConsumeSuccess)
			}
		}
	}()
	var sent []string
	count, err := lasting(func(number int) error {
		body := fmt.Sprintf("polled-%d", number)
		sent = append(sent, body)
		return sendUntilDone(p, primitive.NewMessage(topic, []byte(body)))
	})
	if err != nil {
		return "", err
	}
	return fmt.Sprintf("%d polled and acknowledged", count), box.await(sent)
}

// requests waits for an answer to each message. A request whose answer is lost with a leader is sent again.
func (s *suite) requests() (string, error) {
	topic, p, err := s.begin("request")
	if err != nil {
		return "", err
	}
	defer p.Shutdown()
	answering, err := s.producer("answer")
	if err != nil {
		return "", err
	}
	defer answering.Shutdown()
	c, err := s.pushConsumer("request")
	if err != nil {
		return "", err
	}
	err = c.Subscribe(topic, consumer.MessageSelector{}, func(_ context.Context, messages ...*primitive.MessageExt) (consumer.ConsumeResult, error) {
		for _, message := range messages {
			if consumer.GetReplyToClient(message) == "" {
				continue
			}
			reply, err := consumer.CreateReplyMessage(message, nil)
			if err != nil {
				return consumer.ConsumeRetryLater, err
			}
			reply.Body = []byte("re: " + string(message.Body)) // the client forgets the body that it is given above
			// A requester that has not said who it is yet cannot be answered; it asks again.
			_ = send(answering, reply)
		}
		return consumer.ConsumeSuccess, nil
	})
	if err != nil {
		return "", err
	}
	if err := c.Start(); err != nil {
		return "", err
	}
	defer c.Shutdown()
	repeated := 0
	count, err := lasting(func(number int) error {
		body := fmt.Sprintf("request-%d", number)
		return untilDone(func() error {
			reply, err := p.Request(context.Background(), 3*time.Second, primitive.NewMessage(topic, []byte(body)))
			if err != nil {
				repeated++
				return err
			}
			if string(reply.Body) != "re: "+body {
				return fmt.Errorf("%s was answered with %s", body, reply.Body)
			}
			return nil
		})
	})
	return fmt.Sprintf("%d answered, %d asked again", count, repeated), err
}

// traced reads what the client writes about each message, once when it was sent and twice about its consumption. The client
// sends traces once, so that some are lost with a leader.
func (s *suite) traced() (string, error) {
	resolver := primitive.NewPassthroughResolver([]string{s.namesrv})
	trace := func(credentials primitive.Credentials) *primitive.TraceConfig {
		return &primitive.TraceConfig{Access: primitive.Local, Resolver: resolver, Credentials: credentials}
	}
	topic, p, err := s.begin("traced", producer.WithTrace(trace(producerKeys)))
	if err != nil {
		return "", err
	}
	defer p.Shutdown()
	traces, reader, err := s.consume("traces", traceTopic, consumer.MessageSelector{})
	if err != nil {
		return "", err
	}
	defer reader.Shutdown()
	c, err := s.pushConsumer("traced", consumer.WithTrace(trace(consumerKeys)))
	if err != nil {
		return "", err
	}
	err = c.Subscribe(topic, consumer.MessageSelector{}, func(context.Context, ...*primitive.MessageExt) (consumer.ConsumeResult, error) {
		return consumer.ConsumeSuccess, nil
	})
	if err != nil {
		return "", err
	}
	if err := c.Start(); err != nil {
		return "", err
	}
	defer c.Shutdown()
	count, err := lasting(func(number int) error {
		message := primitive.NewMessage(topic, []byte("traced")).WithKeys([]string{fmt.Sprintf("%s-%d.", topic, number)})
		return sendUntilDone(p, message)
	})
	if err != nil {
		return "", err
	}
	missing := 0
	err = untilDone(func() error {
		var text strings.Builder
		for _, message := range traces.all() {
			text.Write(message.Body)
		}
		missing = 0
		for number := 0; number < count; number++ {
			if strings.Count(text.String(), fmt.Sprintf("%s-%d.", topic, number)) < 3 {
				missing++
			}
		}
		if missing == count || missing > 0 && duration() == 0 {
			return fmt.Errorf("%d of %d have no whole trace", missing, count)
		}
		return nil
	})
	return fmt.Sprintf("%d of %d traced from send to consumption", count-missing, count), err
}
