package main

import (
	"context"
	"fmt"
	"strings"
	"sync/atomic"

	rocketmq "github.com/apache/rocketmq-client-go/v2"
	"github.com/apache/rocketmq-client-go/v2/consumer"
	"github.com/apache/rocketmq-client-go/v2/primitive"
	"github.com/apache/rocketmq-client-go/v2/producer"
)

// bank decides by the body: "commit" or "rollback", at once or, with "asked", when the broker asks.
type bank struct {
	questions atomic.Int64
}

func decided(body string) primitive.LocalTransactionState {
	if strings.Contains(body, "commit") {
		return primitive.CommitMessageState
	}
	return primitive.RollbackMessageState
}

func (b *bank) ExecuteLocalTransaction(message *primitive.Message) primitive.LocalTransactionState {
	if strings.Contains(string(message.Body), "asked") {
		return primitive.UnknowState
	}
	return decided(string(message.Body))
}

func (b *bank) CheckLocalTransaction(message *primitive.MessageExt) primitive.LocalTransactionState {
	b.questions.Add(1)
	return decided(string(message.Body))
}

func (s *suite) transactions() (string, error) {
	topic := s.topic("transactions")
	// The name of the topic has to be known before the first half message.
	plain, err := s.producer("plain")
	if err != nil {
		return "", err
	}
	defer plain.Shutdown()
	if err := sendUntilDone(plain, primitive.NewMessage(topic, []byte("first commit"))); err != nil {
		return "", err
	}
	listener := &bank{}
	p, err := rocketmq.NewTransactionProducer(listener,
		producer.WithNsResolver(primitive.NewPassthroughResolver([]string{s.namesrv})),
		producer.WithCredentials(producerKeys),
		producer.WithGroupName("P_go_transactions_"+s.suffix), producer.WithInstanceName("p_transactions"))
	if err != nil {
		return "", err
	}
	if err := p.Start(); err != nil {
		return "", err
	}
	defer p.Shutdown()
	box, c, err := s.consume("transactions", topic, consumer.MessageSelector{})
	if err != nil {
		return "", err
	}
	defer c.Shutdown()
	var committed []string
	unknown := 0
	kinds := []string{"commit", "rollback", "asked commit", "asked rollback"}
	count, err := lasting(func(number int) error {
		body := fmt.Sprintf("%d %s", number, kinds[number%len(kinds)])
		_, err := p.SendMessageInTransaction(context.Background(), primitive.NewMessage(topic, []byte(body)))
		if err != nil {
			unknown++ // the half message may be there, or not
		} else if strings.Contains(body, "commit") {
			committed = append(committed, body)
		}
		return nil
	})
	if err != nil {
		return "", err
	}
	if err := box.await(committed); err != nil {
		return "", err
	}
	for body := range box.bodies() {
		if !strings.Contains(body, "commit") {
			return "", fmt.Errorf("%s was delivered", body)
		}
	}
	if len(committed) == 0 || listener.questions.Load() == 0 {
		return "", fmt.Errorf("%d committed, %d questions", len(committed), listener.questions.Load())
	}
	return fmt.Sprintf("%d of %d committed, %d of unknown fate, %d questions", len(committed), count, unknown, listener.questions.Load()), nil
}
