// Drives the image with Testcontainers for Go. test_docker.py provides the engine.
package check

import (
	"io"
	"strings"
	"testing"

	"github.com/testcontainers/testcontainers-go"
	"github.com/testcontainers/testcontainers-go/modules/kafka"
	"github.com/twmb/franz-go/pkg/kgo"
)

func TestRecordReachesAGroup(t *testing.T) {
	ctx := t.Context()
	insecure := testcontainers.WithEnv(map[string]string{"CORELOG_INSECURE": "true"})
	container, err := kafka.Run(ctx, "corelog:latest", insecure)
	testcontainers.CleanupContainer(t, container)
	require(t, err)
	brokers, err := container.Brokers(ctx)
	require(t, err)

	client, err := kgo.NewClient(kgo.SeedBrokers(brokers...), kgo.AllowAutoTopicCreation(),
		kgo.ConsumerGroup("billing"), kgo.ConsumeTopics("orders"))
	require(t, err)
	defer client.Close()
	require(t, client.ProduceSync(ctx, &kgo.Record{Topic: "orders", Value: []byte("one")}).FirstErr())
	fetches := client.PollFetches(ctx)
	require(t, fetches.Err())
	if records := fetches.Records(); len(records) != 1 || string(records[0].Value) != "one" {
		t.Fatalf("read %v; expected the record \"one\"", records)
	}
}

func TestStartNeedsInsecure(t *testing.T) {
	container, err := kafka.Run(t.Context(), "corelog:latest")
	testcontainers.CleanupContainer(t, container)
	if err == nil {
		t.Fatal("the broker started without CORELOG_INSECURE")
	}
	reader, err := container.Logs(t.Context())
	require(t, err)
	if log, _ := io.ReadAll(reader); !strings.Contains(string(log), "--insecure") {
		t.Fatalf("the log names no remedy: %s", log)
	}
}

func require(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
