package main

import (
	"context"
	"fmt"
	"strconv"
	"time"

	rocketmq "github.com/apache/rocketmq-client-go/v2"
	"github.com/apache/rocketmq-client-go/v2/consumer"
	"github.com/apache/rocketmq-client-go/v2/primitive"
	"github.com/apache/rocketmq-client-go/v2/producer"
)

// timeline runs a producer and a push consumer with their default settings for INTEROP_SECONDS. It prints "sent", "failed" or
// "received" for each message, followed by its number and the time in milliseconds.
func (s *suite) timeline() (string, error) {
	topic, namesrv := s.topic("timeline"), []string{s.namesrv}
	c, err := rocketmq.NewPushConsumer(consumer.WithNameServer(namesrv), consumer.WithGroupName(s.group("timeline")),
		consumer.WithConsumeFromWhere(consumer.ConsumeFromFirstOffset))
	if err != nil {
		return "", err
	}
	err = c.Subscribe(topic, consumer.MessageSelector{}, func(_ context.Context, messages ...*primitive.MessageExt) (consumer.ConsumeResult, error) {
		for _, message := range messages {
			fmt.Println("received", string(message.Body), time.Now().UnixMilli())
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
	p, err := rocketmq.NewProducer(producer.WithNameServer(namesrv), producer.WithInstanceName("p_timeline"))
	if err != nil {
		return "", err
	}
	if err := p.Start(); err != nil {
		return "", err
	}
	defer p.Shutdown()
	number := 0
	for end := time.Now().Add(duration()); time.Now().Before(end); number++ {
		if err := send(p, primitive.NewMessage(topic, []byte(strconv.Itoa(number)))); err != nil {
			fmt.Println("failed", number, time.Now().UnixMilli(), err)
		} else {
			fmt.Println("sent", number, time.Now().UnixMilli())
		}
		time.Sleep(10 * time.Millisecond)
	}
	return fmt.Sprintf("%d sends", number), nil
}
