// Calls the stock gRPC client for each JSON command on standard input. The README describes the commands.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"sync"
	"sync/atomic"
	"time"

	rmq "github.com/apache/rocketmq-clients/golang/v5"
	"github.com/apache/rocketmq-clients/golang/v5/credentials"
	v2 "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
)

type command struct {
	ID, Ref, Count, Seconds                                          int32
	Op, Client, Endpoint, Topic, Group, Filter, Mode, Handle, Result string
	Body, Tag, Namespace                                             string
	SQL                                                              bool
	Keys                                                             []string
	Properties                                                       map[string]string
	Priority                                                         *int32
	AccessKey                                                        string `json:"access_key"`
	SecretKey                                                        string `json:"secret_key"`
	MessageGroup                                                     string `json:"message_group"`
	DueMs                                                            int64  `json:"due_ms"`
}

type object = map[string]any

type client interface {
	Start() error
	GracefulStop() error
}

var (
	clients sync.Map
	refs    sync.Map // messages, transactions and waiting callbacks, which commands name by number
	lastRef atomic.Int32
	output  sync.Mutex
	ctx     = context.Background()
)

func main() {
	input := json.NewDecoder(os.Stdin)
	for {
		var c command
		if input.Decode(&c) != nil {
			return
		}
		go func() {
			if result, err := run(c); err != nil {
				emit(object{"id": c.ID, "error": err.Error()})
			} else {
				emit(object{"id": c.ID, "result": result})
			}
		}()
	}
}

func emit(line object) {
	output.Lock()
	defer output.Unlock()
	json.NewEncoder(os.Stdout).Encode(line)
}

func run(c command) (any, error) {
	one, _ := clients.Load(c.Client)
	kept, _ := refs.Load(c.Ref)
	duration := time.Duration(c.Seconds) * time.Second
	switch c.Op {
	case "producer", "simple", "push":
		created, err := create(c, duration)
		if err != nil {
			return nil, err
		}
		clients.Store(c.Client, created)
		return nil, created.Start()
	case "send":
		return send(one.(rmq.Producer), c)
	case "commit":
		return nil, kept.(rmq.Transaction).Commit()
	case "rollback":
		return nil, kept.(rmq.Transaction).RollBack()
	case "recall":
		return one.(rmq.Producer).Recall(ctx, c.Topic, c.Handle)
	case "receive":
		views, err := one.(rmq.SimpleConsumer).Receive(ctx, c.Count, duration)
		if status, ok := rmq.AsErrRpcStatus(err); ok && status.GetCode() == int32(v2.Code_MESSAGE_NOT_FOUND) {
			err = nil
		}
		messages := []object{}
		for _, view := range views {
			messages = append(messages, describe(view, keep(view)))
		}
		return messages, err
	case "ack":
		return nil, one.(rmq.SimpleConsumer).Ack(ctx, kept.(*rmq.MessageView))
	case "change":
		return nil, one.(rmq.SimpleConsumer).ChangeInvisibleDuration(kept.(*rmq.MessageView), duration)
	case "return":
		kept.(chan string) <- c.Result
		return nil, nil
	case "close":
		return nil, one.(client).GracefulStop()
	}
	return nil, fmt.Errorf("unknown command %q", c.Op)
}

func create(c command, await time.Duration) (client, error) {
	keys := &credentials.SessionCredentials{AccessKey: c.AccessKey, AccessSecret: c.SecretKey}
	config := &rmq.Config{Endpoint: c.Endpoint, NameSpace: c.Namespace, ConsumerGroup: c.Group, Credentials: keys}
	subscription := map[string]*rmq.FilterExpression{c.Topic: rmq.NewFilterExpression(c.Filter)}
	if c.SQL {
		subscription[c.Topic] = rmq.NewFilterExpressionWithType(c.Filter, rmq.SQL92)
	}
	switch c.Op {
	case "producer":
		resolutions := map[string]rmq.TransactionResolution{"COMMIT": rmq.COMMIT, "ROLLBACK": rmq.ROLLBACK}
		check := func(view *rmq.MessageView) rmq.TransactionResolution { return resolutions[ask(c, view)] }
		return rmq.NewProducer(config, rmq.WithTopics(c.Topic), rmq.WithTransactionChecker(&rmq.TransactionChecker{Check: check}))
	case "simple":
		return rmq.NewSimpleConsumer(config, rmq.WithSimpleSubscriptionExpressions(subscription), rmq.WithSimpleAwaitDuration(await))
	}
	listener := &rmq.FuncMessageListener{Consume: func(view *rmq.MessageView) rmq.ConsumerResult {
		if ask(c, view) == "SUCCESS" {
			return rmq.SUCCESS
		}
		return rmq.FAILURE
	}}
	return rmq.NewPushConsumer(config, rmq.WithPushSubscriptionExpressions(subscription), rmq.WithPushMessageListener(listener))
}

func send(producer rmq.Producer, c command) (any, error) {
	message := &rmq.Message{Topic: c.Topic, Body: []byte(c.Body)}
	message.SetKeys(c.Keys...)
	for name, value := range c.Properties {
		message.AddProperty(name, value)
	}
	if c.Tag != "" {
		message.SetTag(c.Tag)
	}
	if c.MessageGroup != "" {
		message.SetMessageGroup(c.MessageGroup)
	}
	if c.DueMs != 0 {
		message.SetDelayTimestamp(time.UnixMilli(c.DueMs))
	}
	if c.Priority != nil {
		if err := message.SetPriority(*c.Priority); err != nil {
			return nil, err
		}
	}
	var receipts []*rmq.SendReceipt
	var err error
	var ref int32
	switch c.Mode {
	case "transaction":
		transaction := producer.BeginTransaction()
		ref = keep(transaction)
		receipts, err = producer.SendWithTransaction(ctx, message, transaction)
	case "async":
		done := make(chan struct{})
		producer.SendAsync(ctx, message, func(_ context.Context, sent []*rmq.SendReceipt, failure error) {
			receipts, err = sent, failure
			close(done)
		})
		<-done
	default:
		receipts, err = producer.Send(ctx, message)
	}
	if err != nil {
		return nil, err
	}
	return object{"message_id": receipts[0].MessageID, "handle": receipts[0].RecallHandle, "ref": ref}, nil
}

func keep(value any) int32 {
	ref := lastRef.Add(1)
	refs.Store(ref, value)
	return ref
}

// ask passes a listener's or checker's message to the test, and waits for the result to return.
func ask(c command, view *rmq.MessageView) string {
	result := make(chan string)
	emit(object{"callback": c.Client, "message": describe(view, keep(result))})
	return <-result
}

func describe(view *rmq.MessageView, ref int32) object {
	return object{
		"ref": ref, "message_id": view.GetMessageId(), "topic": view.GetTopic(), "body": string(view.GetBody()),
		"tag": view.GetTag(), "keys": view.GetKeys(), "properties": view.GetProperties(),
		"message_group": view.GetMessageGroup(), "attempt": view.GetDeliveryAttempt(),
	}
}
