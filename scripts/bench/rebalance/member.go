// A group member: a separate client that polls continuously.
package main

import (
	"context"
	"encoding/binary"
	"errors"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

// protocols maps each protocol name to its client configuration.
var protocols = map[string][]kgo.Opt{
	"eager":       {kgo.Balancers(kgo.RangeBalancer())},
	"cooperative": {kgo.Balancers(kgo.CooperativeStickyBalancer())},
	// With the sticky balancer, franz-go requests the broker's uniform assignor.
	"consumer": {kgo.ServerSideBalancer(), kgo.Balancers(kgo.StickyBalancer())},
}

func protocolNames() []string { return []string{"eager", "cooperative", "consumer"} }

// heartbeat is the interval of the classic protocol, Kafka's default.
const heartbeat = 3 * time.Second

type member struct {
	id     int
	client *kgo.Client
	ledger *ledger
	wire   wire
	// Time of the last heartbeat, on the `now` clock.
	lastSign atomic.Int64
	done     chan struct{}
}

func join(t *trial, id int) (*member, error) {
	m := &member{id: id, ledger: t.ledger, done: make(chan struct{})}
	onChange := func(gained bool) func(context.Context, *kgo.Client, map[string][]int32) {
		return func(_ context.Context, _ *kgo.Client, topics map[string][]int32) {
			m.ledger.note(id, gained, topics[t.topic])
		}
	}
	client, err := kgo.NewClient(slices.Concat(protocols[t.protocol], []kgo.Opt{
		kgo.SeedBrokers(t.broker.address()), kgo.ConsumerGroup(t.topic), kgo.ConsumeTopics(t.topic),
		kgo.ConsumeResetOffset(kgo.NewOffset().AtStart()),
		kgo.SessionTimeout(opt.session), kgo.HeartbeatInterval(heartbeat),
		kgo.OnPartitionsAssigned(onChange(true)), kgo.OnPartitionsRevoked(onChange(false)), kgo.OnPartitionsLost(onChange(false)),
		kgo.Dialer(m.wire.dial), kgo.WithHooks(m),
	})...)
	if err != nil {
		return nil, err
	}
	m.client = client
	go m.poll()
	return m, nil
}

func (m *member) poll() {
	defer close(m.done)
	for {
		fetches := m.client.PollFetches(context.Background())
		if fetches.IsClientClosed() {
			return
		}
		at := now()
		fetches.EachError(func(_ string, _ int32, err error) {
			if !m.wire.isClosed() && !errors.Is(err, context.Canceled) {
				m.ledger.noteError(err)
			}
		})
		fetches.EachRecord(func(r *kgo.Record) {
			m.ledger.noteRead(at, r.Partition, r.Offset, time.Duration(binary.BigEndian.Uint64(r.Value)))
		})
	}
}

// OnBrokerWrite is called with every request that is sent.
func (m *member) OnBrokerWrite(_ kgo.BrokerMetadata, key int16, _ int, _, _ time.Duration, err error) {
	const joinGroup, heartbeat, syncGroup, consumerGroupHeartbeat = 11, 12, 14, 68
	if err == nil && (key == joinGroup || key == heartbeat || key == syncGroup || key == consumerGroupHeartbeat) {
		m.lastSign.Store(int64(now()))
	}
}

// leave closes the client, which leaves the group cleanly.
func (m *member) leave() {
	m.client.Close()
	<-m.done
}

// vanish simulates a killed process by closing the connections without leaving the group. It returns the time of the
// last heartbeat.
func (m *member) vanish() time.Duration {
	m.ledger.vanish(m.id)
	m.wire.disconnect()
	go m.client.Close() // can no longer reach the broker
	return time.Duration(m.lastSign.Load())
}

// wire holds a member's connections and can close them permanently.
type wire struct {
	mu          sync.Mutex
	isOut       bool
	connections []net.Conn
}

func (w *wire) dial(ctx context.Context, network, address string) (net.Conn, error) {
	if w.isClosed() {
		return nil, net.ErrClosed
	}
	var dialer net.Dialer
	connection, err := dialer.DialContext(ctx, network, address)
	if err != nil {
		return nil, err
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.isOut {
		connection.Close()
		return nil, net.ErrClosed
	}
	w.connections = append(w.connections, connection)
	return connection, nil
}

func (w *wire) isClosed() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.isOut
}

func (w *wire) disconnect() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.isOut = true
	for _, connection := range w.connections {
		connection.Close()
	}
}
