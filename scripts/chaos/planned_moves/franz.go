// A franz-go producer with default settings. test_planned_moves.py describes the input and the output.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"
)

func printResult(record *kgo.Record, err error) {
	if err != nil {
		fmt.Println(string(record.Value), err)
	} else {
		fmt.Println(string(record.Value))
	}
}

func main() {
	client, err := kgo.NewClient(kgo.SeedBrokers(strings.Split(os.Args[1], ",")...), kgo.DefaultProduceTopic(os.Args[2]))
	if err != nil {
		log.Fatal(err)
	}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		client.Produce(context.Background(), kgo.KeyStringRecord(lines.Text(), lines.Text()), printResult)
	}
	client.Flush(context.Background())
}
