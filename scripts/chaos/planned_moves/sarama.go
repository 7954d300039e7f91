// A Sarama producer with default settings. test_planned_moves.py describes the input and the output.
package main

import (
	"bufio"
	"fmt"
	"log"
	"os"
	"strings"
	"sync"

	"github.com/IBM/sarama"
)

func main() {
	sarama.Logger = log.New(os.Stderr, "", log.Lmicroseconds)
	config := sarama.NewConfig()
	config.Producer.Return.Successes = true
	producer, err := sarama.NewAsyncProducer(strings.Split(os.Args[1], ","), config)
	if err != nil {
		log.Fatal(err)
	}
	var pending sync.WaitGroup
	go func() {
		for {
			select {
			case message := <-producer.Successes():
				fmt.Println(message.Value)
			case failure := <-producer.Errors():
				fmt.Println(failure.Msg.Value, failure.Err)
			}
			pending.Done()
		}
	}()
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		pending.Add(1)
		line := sarama.StringEncoder(lines.Text())
		producer.Input() <- &sarama.ProducerMessage{Topic: os.Args[2], Key: line, Value: line}
	}
	pending.Wait()
}
