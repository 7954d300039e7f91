// The readers with kafka-go and Sarama. test_promoted.py describes the arguments and the output.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/IBM/sarama"
	"github.com/segmentio/kafka-go"
)

const maxWait = 500 * time.Millisecond

func printRecord(name string, offset int64, value []byte) {
	fmt.Printf("record %s %d %x\n", name, offset, value)
}

func printError(name string, err any) {
	fmt.Printf("error %s %q\n", name, fmt.Sprint(err))
}

func readWithKafkaGo(address, name, topic string, start int64, isCommitted bool) {
	config := kafka.ReaderConfig{Brokers: []string{address}, Topic: topic, MaxWait: maxWait}
	config.Dialer = &kafka.Dialer{ClientID: name}
	config.ErrorLogger = kafka.LoggerFunc(func(format string, values ...any) {
		printError(name, fmt.Sprintf(format, values...))
	})
	if isCommitted {
		config.IsolationLevel = kafka.ReadCommitted
	}
	reader := kafka.NewReader(config)
	if err := reader.SetOffset(start); err != nil {
		log.Fatal(err)
	}
	for {
		if message, err := reader.ReadMessage(context.Background()); err != nil {
			printError(name, err)
		} else {
			printRecord(name, message.Offset, message.Value)
		}
	}
}

func readWithSarama(address, name, topic string, start int64, isCommitted bool) {
	config := sarama.NewConfig()
	config.ClientID = name
	config.Consumer.MaxWaitTime = maxWait
	config.Consumer.Return.Errors = true
	if isCommitted {
		config.Consumer.IsolationLevel = sarama.ReadCommitted
	}
	consumer, err := sarama.NewConsumer([]string{address}, config)
	if err != nil {
		log.Fatal(err)
	}
	partition, err := consumer.ConsumePartition(topic, 0, start)
	if err != nil {
		log.Fatal(err)
	}
	for {
		select {
		case message := <-partition.Messages():
			printRecord(name, message.Offset, message.Value)
		case err := <-partition.Errors():
			printError(name, err)
		}
	}
}

func main() {
	clients := map[string]func(string, string, string, int64, bool){"kafka-go": readWithKafkaGo, "sarama": readWithSarama}
	for _, name := range os.Args[2:] {
		parts := strings.Split(name, ".")
		start, err := strconv.ParseInt(parts[2], 10, 64)
		if err != nil {
			log.Fatal(err)
		}
		go clients[parts[0]](os.Args[1], name, parts[1], start, parts[3] == "read_committed")
	}
	select {}
}
