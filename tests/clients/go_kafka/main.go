// main BOOTSTRAP TOPIC LAST: reads partition 0 from its start with segmentio/kafka-go, and prints each value up to LAST.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"time"

	"github.com/segmentio/kafka-go"
)

func main() {
	reader := kafka.NewReader(kafka.ReaderConfig{Brokers: []string{os.Args[1]}, Topic: os.Args[2], MaxWait: time.Second})
	within, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	for {
		message, err := reader.ReadMessage(within)
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println(string(message.Value))
		if string(message.Value) == os.Args[3] {
			return
		}
	}
}
