// Tracks partition ownership and the time at which each record was read.
package main

import (
	"slices"
	"sync"
	"time"
)

var origin = time.Now()

// now is the monotonic clock shared by all members and the producer.
func now() time.Duration { return time.Since(origin) }

// change records that a member gained or lost partitions.
type change struct {
	at         time.Duration
	member     int
	gained     bool
	partitions []int32
}

// read is the first delivery of a record.
type read struct {
	at        time.Duration
	late      time.Duration // time since the record was sent
	partition int32
}

type ledger struct {
	mu      sync.Mutex
	owners  [][]int // indexed by partition
	gone    map[int]bool
	next    []int64 // first unread offset of each partition
	changes []change
	reads   []read
	doubled int // assignments of a partition that another member still owned
	errors  map[string]int
}

func newLedger(partitions int) *ledger {
	return &ledger{owners: make([][]int, partitions), next: make([]int64, partitions), gone: map[int]bool{}, errors: map[string]int{}}
}

func (l *ledger) note(member int, gained bool, partitions []int32) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.gone[member] || len(partitions) == 0 {
		return
	}
	l.changes = append(l.changes, change{now(), member, gained, slices.Clone(partitions)})
	for _, p := range partitions {
		l.owners[p] = slices.DeleteFunc(l.owners[p], func(other int) bool { return other == member })
		if gained {
			if len(l.owners[p]) > 0 {
				l.doubled++
			}
			l.owners[p] = append(l.owners[p], member)
		}
	}
}

// vanish removes all ownership from a killed member, regardless of its client's state.
func (l *ledger) vanish(member int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.gone[member] = true
	for p := range l.owners {
		l.owners[p] = slices.DeleteFunc(l.owners[p], func(other int) bool { return other == member })
	}
}

func (l *ledger) noteRead(at time.Duration, partition int32, offset int64, sent time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if offset >= l.next[partition] {
		l.next[partition] = offset + 1
		l.reads = append(l.reads, read{at, at - sent, partition})
	}
}

func (l *ledger) noteError(err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.errors[err.Error()]++
}

// mark is a position in the ledger.
type mark struct {
	at             time.Duration
	owners         []int // -1 for none, or for more than one
	changes, reads int
}

func (l *ledger) mark() mark {
	l.mu.Lock()
	defer l.mu.Unlock()
	return mark{now(), l.soleOwners(), len(l.changes), len(l.reads)}
}

func (l *ledger) soleOwners() []int {
	owners := make([]int, len(l.owners))
	for p, all := range l.owners {
		owners[p] = -1
		if len(all) == 1 {
			owners[p] = all[0]
		}
	}
	return owners
}

// settled reports whether each partition has one owner and exactly the given members own partitions. It also returns
// the time of the last change.
func (l *ledger) settled(members []int) (bool, time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	last := time.Duration(0)
	if len(l.changes) > 0 {
		last = l.changes[len(l.changes)-1].at
	}
	owners := l.soleOwners()
	slices.Sort(owners)
	wanted := slices.Sorted(slices.Values(members))
	return slices.Equal(slices.Compact(owners), wanted), last
}

func (l *ledger) since(m mark) ([]change, []read) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Clone(l.changes[m.changes:]), slices.Clone(l.reads[m.reads:])
}
