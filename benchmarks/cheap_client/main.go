// A load generator that costs little CPU. It runs the commands on its standard input, as driver/Driver.java does:
//
//	nats          ADDRESSES TOPIC create|delete
//	nats|rocketmq ADDRESSES TOPIC async|sync|consumed|saturated|lone|fixed COUNT COUNT RAMP_SECONDS SECONDS
//
// Words of the form -NAME=VALUE may come first. They set the fields of options.
// A load prints "begin" and "end" around its measurement. Every command ends with a JSON object or with "failed: ...".
// The only argument is a file of benchmarks/frames, with the requests that "rocketmq" replays.
package main

import (
	"bufio"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"flag"
	"fmt"
	"net"
	"os"
	"strings"
	"sync/atomic"
	"time"
)

const (
	bodyBytes = 1024
	// The time in which a load must connect before it starts, and finish after it ends.
	grace = 20 * time.Second
)

type options struct {
	// The kind of consumer: pull, pop or grpc. With any, each request has its own write, as in the stock Java clients,
	// and NATS's consumers acknowledge each message.
	consumer       string
	queues, groups int
	user, secret   string
	tls            *tls.Config
}

func parseOptions(words []string) (o options, rest []string, err error) {
	flags := flag.NewFlagSet("", flag.ContinueOnError)
	flags.StringVar(&o.consumer, "consumer", "", "pull, pop or grpc")
	flags.IntVar(&o.queues, "queues", 8, "the topic's queues or subjects")
	flags.IntVar(&o.groups, "groups", 1, "the consumer groups, of which each gets every message")
	flags.StringVar(&o.user, "user", "", "the access key")
	flags.StringVar(&o.secret, "secret", "", "the secret key or password")
	flags.Func("ca", "the certificate file with which to use TLS", func(path string) error {
		pem, err := os.ReadFile(path)
		o.tls = &tls.Config{RootCAs: x509.NewCertPool()}
		o.tls.RootCAs.AppendCertsFromPEM(pem)
		return err
	})
	err = flags.Parse(words)
	return o, flags.Args(), err
}

// dial opens a connection that closes when the context ends.
func (o options) dial(ctx context.Context, address string, protocols ...string) (socket net.Conn, err error) {
	if o.tls == nil {
		socket, err = net.Dial("tcp", address)
	} else {
		socket, err = tls.Dial("tcp", address, &tls.Config{RootCAs: o.tls.RootCAs, NextProtos: protocols})
	}
	if err == nil {
		context.AfterFunc(ctx, func() { socket.Close() })
	}
	return socket, err
}

func groupName(topic string, group int) string {
	return fmt.Sprintf("quorate_bench_%s_%d", topic, group)
}

// A listener takes what the consumers of a load get.
type listener struct {
	received func(group int, body []byte)
	failed   func(error)
	// The acknowledgements that await their response. A load ends only when there are none.
	unconfirmed atomic.Int64
}

// A client reaches one topic. Its connections close when their context ends.
type client interface {
	producer(ctx context.Context) (producer, error)
	// subscribe starts a consumer in each group.
	subscribe(ctx context.Context, to *listener) error
}

// A producer is one connection. One goroutine may send while another awaits.
type producer interface {
	// send sends count messages without waiting for their acknowledgements.
	send(body []byte, count int) error
	// await waits for at least one acknowledgement, and returns how many have arrived.
	await() (int, error)
	// call sends one message and waits for its acknowledgement.
	call(body []byte) error
}

func main() {
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		if result, err := run(strings.Fields(lines.Text())); err != nil {
			fmt.Println("failed:", strings.ReplaceAll(err.Error(), "\n", " "))
		} else {
			json.NewEncoder(os.Stdout).Encode(result)
		}
	}
}

func run(words []string) (any, error) {
	o, words, err := parseOptions(words)
	if err != nil {
		return nil, err
	}
	system, addresses, topic, command := words[0], words[1], words[2], words[3]
	stream := jetStream{o, strings.Split(addresses, ","), topic}
	if len(words) == 4 {
		return struct{}{}, stream.manage(command)
	}
	var first, second int
	var ramp, seconds float64
	if _, err := fmt.Sscan(strings.Join(words[4:], " "), &first, &second, &ramp, &seconds); err != nil {
		return nil, err
	}
	var chosen client = stream
	if system == "rocketmq" && o.consumer == "grpc" {
		chosen = &grpc{o, addresses, topic}
	} else if system == "rocketmq" {
		if chosen, err = newRemoting(o, addresses, topic, os.Args[1]); err != nil {
			return nil, err
		}
	}
	return apply(chosen, o.groups, command, first, second, time.Duration(ramp*1e9), time.Duration(seconds*1e9))
}
