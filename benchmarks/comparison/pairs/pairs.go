// Times acquire-release pairs with the Go library, as `benchmarks/comparison/clients.py` describes.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"time"

	leasehold "example.com/leasehold/clients/go"
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	ctx := context.Background()
	client, err := leasehold.New(leasehold.Config{})
	check(err)
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		count, err := strconv.Atoi(lines.Text())
		check(err)
		var times []any
		for range count {
			began := time.Now()
			lease, err := client.Acquire(ctx, "pairs/go", leasehold.Options{})
			check(err)
			check(lease.Release(ctx))
			times = append(times, time.Since(began).Nanoseconds())
		}
		fmt.Println(times...)
	}
}
