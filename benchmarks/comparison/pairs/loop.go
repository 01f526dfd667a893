// Runs turns of acquire-release pairs, as `benchmarks/comparison/clients.py` describes. `leasehold.go` or `peers.go` has the locks.
package main

import (
	"fmt"
	"io"
	"log"
	"sync"
	"sync/atomic"
	"time"
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	newPair := connect()
	for {
		var seconds float64
		var prefix string
		var tasks, locks int
		if _, err := fmt.Scan(&seconds, &prefix, &tasks, &locks); err == io.EOF {
			return
		} else {
			check(err)
		}
		pairs := make([]func(), tasks)
		for task := range pairs {
			pairs[task] = newPair(fmt.Sprintf("%s-%d", prefix, task%locks), task)
		}
		var count atomic.Int64
		var running sync.WaitGroup
		began := time.Now()
		running.Add(tasks)
		for _, pair := range pairs {
			go func(pair func()) {
				defer running.Done()
				for time.Since(began).Seconds() < seconds {
					pair()
					count.Add(1)
				}
			}(pair)
		}
		running.Wait()
		fmt.Println(count.Load(), time.Since(began).Seconds())
	}
}
