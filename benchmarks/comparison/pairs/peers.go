package main

import (
	"context"
	"os"
	"time"

	"github.com/samuel/go-zookeeper/zk"
	"go.etcd.io/etcd/clientv3"
	"go.etcd.io/etcd/clientv3/concurrency"
)

// connect returns a function that prepares the pair of one task. The program's arguments are `etcd` or `zookeeper`, and an address.
func connect() func(name string, task int) func() {
	if os.Args[1] == "etcd" {
		return connectToEtcd(os.Args[2:])
	}
	connection, _, err := zk.Connect(os.Args[2:], 30*time.Second, zk.WithLogInfo(false))
	check(err)
	return func(name string, _ int) func() {
		lock := zk.NewLock(connection, "/"+name, zk.WorldACL(zk.PermAll))
		return func() {
			check(lock.Lock())
			check(lock.Unlock())
		}
	}
}

func connectToEtcd(endpoints []string) func(name string, task int) func() {
	ctx := context.Background()
	client, err := clientv3.New(clientv3.Config{Endpoints: endpoints})
	check(err)
	// Each task keeps a session of its own, because the mutexes of one session do not exclude each other.
	sessions := map[int]*concurrency.Session{}
	return func(name string, task int) func() {
		if sessions[task] == nil {
			sessions[task], err = concurrency.NewSession(client)
			check(err)
		}
		mutex := concurrency.NewMutex(sessions[task], name)
		return func() {
			check(mutex.Lock(ctx))
			check(mutex.Unlock(ctx))
		}
	}
}
