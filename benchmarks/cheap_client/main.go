// A load generator that costs little CPU. It runs the commands on its standard input, as driver/Driver.java does:
//
//	nats          ADDRESSES TOPIC create|delete
//	nats|rocketmq ADDRESSES TOPIC async|sync|consumed|fixed COUNT COUNT RAMP_SECONDS SECONDS
//
// A load prints "begin" and "end" around its measurement. Every command ends with a JSON object or with "failed: ...".
// The only argument is a file of benchmarks/frames, with the requests that "rocketmq" replays.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"strings"
	"time"
)

const (
	queues    = 8
	bodyBytes = 1024
	// The time in which a load must connect before it starts, and finish after it ends.
	grace = 20 * time.Second
)

// A client reaches one topic. Its connections close when their context ends.
type client interface {
	producer(ctx context.Context) (producer, error)
	// subscribe passes the body of each message to received, or an error to failed, from one goroutine.
	subscribe(ctx context.Context, received func(body []byte), failed func(error)) error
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
	system, addresses, topic, command := words[0], words[1], words[2], words[3]
	stream := jetStream{strings.Split(addresses, ","), topic}
	if len(words) == 4 {
		return struct{}{}, stream.manage(command)
	}
	var first, second int
	var ramp, seconds float64
	if _, err := fmt.Sscan(strings.Join(words[4:], " "), &first, &second, &ramp, &seconds); err != nil {
		return nil, err
	}
	var chosen client = stream
	if system == "rocketmq" {
		var err error
		if chosen, err = newRemoting(addresses, topic, os.Args[1]); err != nil {
			return nil, err
		}
	}
	return apply(chosen, command, first, second, time.Duration(ramp*1e9), time.Duration(seconds*1e9))
}
