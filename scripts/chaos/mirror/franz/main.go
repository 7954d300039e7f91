// A group member with franz-go. The class Member in test_mirror.py describes its arguments and its output.
package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
)

func main() {
	options := []kgo.Opt{
		kgo.SeedBrokers(strings.Split(os.Args[1], ",")...), kgo.ConsumeTopics(os.Args[2]), kgo.ConsumerGroup(os.Args[3]),
		kgo.DisableAutoCommit(), kgo.ConsumeResetOffset(kgo.NewOffset().AtStart()),
		kgo.WithLogger(kgo.BasicLogger(os.Stderr, kgo.LogLevelWarn, nil)),
	}
	if os.Args[4] == "consumer" {
		options = append(options, kgo.ServerSideBalancer())
	}
	client, err := kgo.NewClient(options...)
	if err != nil {
		panic(err)
	}
	for {
		limit, cancel := context.WithTimeout(context.Background(), 500*time.Millisecond)
		fetches := client.PollFetches(limit)
		cancel()
		hasNewTopicID := false
		fetches.EachError(func(topic string, partition int32, err error) {
			hasNewTopicID = hasNewTopicID || errors.Is(err, kerr.UnknownTopicID)
			if err != context.DeadlineExceeded {
				fmt.Println("fetch failed:", topic, partition, err)
			}
		})
		fetches.EachRecord(func(record *kgo.Record) { fmt.Println("record", record.Partition, string(record.Value)) })
		// A copy has another topic id. franz-go keeps the first id of a topic until the application purges it.
		if hasNewTopicID {
			client.PurgeTopicsFromClient(os.Args[2])
			client.AddConsumeTopics(os.Args[2])
		}
		if len(client.UncommittedOffsets()) == 0 {
			continue
		}
		if err := client.CommitUncommittedOffsets(context.Background()); err != nil {
			fmt.Println("commit failed:", err)
		} else {
			fmt.Println("committed")
		}
	}
}
