package leaseholdtest

import (
	"io"
	"net"
	"sync"
)

// A relay is a TCP proxy that can be switched off. It keeps its port meanwhile, so that no other process takes it.
type relay struct {
	listener net.Listener

	mu      sync.Mutex
	target  string                // empty while the relay is off
	sockets map[net.Conn]struct{} // the client connections
}

func startRelay() (*relay, error) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return nil, err
	}
	r := &relay{listener: listener, sockets: map[net.Conn]struct{}{}}
	go func() {
		for client, err := listener.Accept(); err == nil; client, err = listener.Accept() {
			go r.pass(client)
		}
	}()
	return r, nil
}

// pass copies bytes until either side closes its connection. The client sees every error as a closed connection.
func (r *relay) pass(client net.Conn) {
	r.mu.Lock()
	target := r.target
	r.sockets[client] = struct{}{}
	r.mu.Unlock()
	defer func() {
		client.Close()
		r.mu.Lock()
		defer r.mu.Unlock()
		delete(r.sockets, client)
	}()
	if target == "" {
		return
	}
	node, err := net.Dial("tcp", target)
	if err != nil {
		return
	}
	go func() {
		io.Copy(node, client)
		node.Close()
	}()
	io.Copy(client, node)
}

func (r *relay) connect(target string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.target = target
}

func (r *relay) disconnect() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.target = ""
	for socket := range r.sockets {
		socket.Close()
	}
}

func (r *relay) close() {
	r.listener.Close()
	r.disconnect()
}
