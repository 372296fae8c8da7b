package main

import (
	"context"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"
)

const (
	unacknowledgedMax = 4096
	// How far the producers of a saturated load may be ahead of the slowest group.
	aheadMax = 2048
	// The time between the arrival of a lone message and the next send.
	lonePause = time.Millisecond
)

var start = time.Now()

func now() int64 { return int64(time.Since(start)) }

// One load on one topic. The same code drives every system, and the first error ends it.
type load struct {
	client
	ctx          context.Context
	fail         context.CancelCauseFunc
	senders      sync.WaitGroup
	begin, end   atomic.Int64
	acknowledged atomic.Int64
	sent         atomic.Int64
	received     []atomic.Int64 // by group
	arrival      chan struct{}  // wakes a sender that waits for the consumers
	lock         sync.Mutex
	latencies    []int64
}

func apply(chosen client, groups int, command string, first, second int, ramp, length time.Duration) (any, error) {
	limited, cancel := context.WithTimeoutCause(context.Background(), ramp+length+grace, errors.New("timed out"))
	defer cancel()
	l := &load{client: chosen, received: make([]atomic.Int64, groups), arrival: make(chan struct{}, 1)}
	l.ctx, l.fail = context.WithCancelCause(limited)
	l.begin.Store(math.MaxInt64)
	l.end.Store(math.MaxInt64)
	counted, isTimed := l.acknowledged.Load, command == "lone" || command == "fixed"
	to := &listener{failed: l.fail, received: func(group int, body []byte) {
		if isTimed {
			l.recordSince(int64(binary.BigEndian.Uint64(body)))
		}
		l.received[group].Add(1)
		l.notifyArrival()
	}}
	if command != "async" && command != "sync" {
		counted = l.consumed
		if err := l.subscribe(l.ctx, to); err != nil {
			return nil, err
		}
	}
	measured := counted
	if len(l.received) > 1 { // groups are served in turn, so the slowest one advances in large steps
		measured = l.consumedOnAverage
	}
	switch command {
	case "async", "consumed":
		l.connect(first, func(p producer, body []byte) error { return l.sendAsync(p, body, second) })
	case "saturated":
		l.connect(first, func(p producer, body []byte) error { return l.sendSaturated(p, body, second) })
	case "lone":
		l.connect(1, l.sendLone)
	case "sync":
		l.connect(first, l.sendSync)
	case "fixed":
		l.connect(1, func(p producer, body []byte) error { return l.sendFixed(p, body, first) })
	default:
		return nil, fmt.Errorf("unknown load %s", command)
	}

	l.sleep(ramp)
	fmt.Println("begin")
	l.begin.Store(now())
	messages, sent := -measured(), -l.acknowledged.Load()
	l.sleep(length)
	messages, sent = messages+measured(), sent+l.acknowledged.Load()
	l.end.Store(now())
	fmt.Println("end")

	l.senders.Wait()
	for (counted() < l.acknowledged.Load() || to.unconfirmed.Load() > 0) && l.ctx.Err() == nil {
		l.sleep(time.Millisecond)
	}
	if err := context.Cause(l.ctx); err != nil {
		return nil, fmt.Errorf("%w, after %d acknowledged and %d received", err, l.acknowledged.Load(), l.consumed())
	}
	notes := map[string]int64{}
	for group := range l.received {
		if extra := l.received[group].Load() - l.acknowledged.Load(); extra > 0 {
			return nil, fmt.Errorf("group %d has received %d messages too many", group, extra)
		}
	}
	if command != "saturated" && sent-messages > sent/20 {
		notes["the consumer fell behind"] = sent - messages
	}
	return map[string]any{"messages": messages, "p50_ms": l.millisAt(50), "p99_ms": l.millisAt(99), "errors": notes}, nil
}

// consumed returns the number of messages that the slowest group has received.
func (l *load) consumed() int64 {
	least := int64(math.MaxInt64)
	for group := range l.received {
		least = min(least, l.received[group].Load())
	}
	return least
}

func (l *load) consumedOnAverage() int64 {
	var total int64
	for group := range l.received {
		total += l.received[group].Load()
	}
	return total / int64(len(l.received))
}

// awaitArrival waits for any consumer's next message, and returns false if the load has failed.
func (l *load) awaitArrival() bool {
	select {
	case <-l.arrival:
		return true
	case <-l.ctx.Done():
		return false
	}
}

func (l *load) notifyArrival() {
	select {
	case l.arrival <- struct{}{}:
	default:
	}
}

// connect opens the connections, and runs job for each.
func (l *load) connect(connections int, job func(p producer, body []byte) error) {
	for range connections {
		p, err := l.producer(l.ctx)
		if err != nil {
			l.fail(err)
			return
		}
		body := make([]byte, bodyBytes)
		rand.Read(body)
		l.spawn(func() error { return job(p, body) })
	}
}

func (l *load) spawn(job func() error) {
	l.senders.Go(func() {
		if err := job(); err != nil {
			l.fail(err)
		}
	})
}

func (l *load) sendAsync(p producer, body []byte, window int) error {
	// The start of each send in flight. An acknowledgement counts for the oldest.
	var inFlight []int64
	for {
		if sent := now(); sent < l.end.Load() {
			if err := p.send(body, window-len(inFlight)); err != nil {
				return err
			}
			for len(inFlight) < window {
				inFlight = append(inFlight, sent)
			}
		} else if len(inFlight) == 0 {
			return nil
		}
		count, err := p.await()
		if err != nil {
			return err
		}
		l.acknowledged.Add(int64(count))
		l.recordSince(inFlight[:count]...)
		inFlight = inFlight[count:]
	}
}

func (l *load) sendSaturated(p producer, body []byte, window int) error {
	defer l.notifyArrival() // for the next sender that waits
	for inFlight := 0; inFlight > 0 || now() < l.end.Load(); {
		room := min(window-inFlight, int(aheadMax+l.consumed()-l.sent.Load()))
		if room > 0 && now() < l.end.Load() {
			l.sent.Add(int64(room))
			l.notifyArrival()
			if err := p.send(body, room); err != nil {
				return err
			}
			inFlight += room
		}
		if inFlight > 0 {
			count, err := p.await()
			if err != nil {
				return err
			}
			l.acknowledged.Add(int64(count))
			inFlight -= count
		} else if room <= 0 && !l.awaitArrival() {
			break
		}
	}
	return nil
}

func (l *load) sendLone(p producer, body []byte) error {
	for now() < l.end.Load() && l.ctx.Err() == nil {
		binary.BigEndian.PutUint64(body, uint64(now()))
		if err := p.call(body); err != nil {
			return err
		}
		for sent := l.acknowledged.Add(1); l.consumed() < sent && l.awaitArrival(); {
		}
		time.Sleep(lonePause)
	}
	return nil
}

func (l *load) sendSync(p producer, body []byte) error {
	for sent := now(); sent < l.end.Load(); sent = now() {
		if err := p.call(body); err != nil {
			return err
		}
		l.recordSince(sent)
		l.acknowledged.Add(1)
	}
	return nil
}

// sendFixed stamps each message with the time at which it was due, so a stall counts against all that it delays.
func (l *load) sendFixed(p producer, body []byte, rate int) error {
	// Go's own timers can be late by a millisecond, which is more than the latency to be measured.
	descriptor, err := unix.TimerfdCreate(unix.CLOCK_MONOTONIC, unix.TFD_NONBLOCK)
	if err != nil {
		return err
	}
	timer := os.NewFile(uintptr(descriptor), "timer")
	defer timer.Close()
	period := int64(time.Second) / int64(rate)
	interval, due := unix.NsecToTimespec(period), now()
	if err := unix.TimerfdSettime(descriptor, 0, &unix.ItimerSpec{Interval: interval, Value: interval}, nil); err != nil {
		return err
	}
	inFlight := make(chan struct{}, unacknowledgedMax)
	defer close(inFlight)
	l.spawn(func() (err error) {
		arrived := 0
		for range inFlight {
			if arrived == 0 {
				if arrived, err = p.await(); err != nil {
					return err
				}
			}
			arrived--
			l.acknowledged.Add(1)
		}
		return nil
	})
	for ticks := make([]byte, 8); due < l.end.Load(); {
		if _, err := timer.Read(ticks); err != nil {
			return err
		}
		for range binary.NativeEndian.Uint64(ticks) {
			due += period
			binary.BigEndian.PutUint64(body, uint64(due))
			if err := p.send(body, 1); err != nil {
				return err
			}
			select {
			case inFlight <- struct{}{}:
			case <-l.ctx.Done():
				return nil
			}
		}
	}
	return nil
}

func (l *load) sleep(length time.Duration) {
	select {
	case <-time.After(length):
	case <-l.ctx.Done():
	}
}

func (l *load) recordSince(starts ...int64) {
	at, begin, end := now(), l.begin.Load(), l.end.Load()
	l.lock.Lock()
	defer l.lock.Unlock()
	for _, since := range starts {
		if begin <= since && since < end {
			l.latencies = append(l.latencies, at-since)
		}
	}
}

// millisAt returns a percentile of the latencies by the nearest rank, or nil for a load that records none.
func (l *load) millisAt(percent int) any {
	l.lock.Lock()
	defer l.lock.Unlock()
	if len(l.latencies) == 0 {
		return nil
	}
	slices.Sort(l.latencies)
	return float64(l.latencies[(len(l.latencies)*percent+99)/100-1]) / 1e6
}
