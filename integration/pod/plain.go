package main

import (
	"encoding/json"
	"io"
	"net"
	"os"
	"time"
)

// greet is a server that knows no TLS. It sends one byte and keeps the connection open.
func greet(address string) error {
	l, err := net.Listen("tcp", address)
	if err != nil {
		return err
	}
	for {
		c, err := l.Accept()
		if err != nil {
			return err
		}
		go func() {
			defer c.Close()
			if _, err := c.Write([]byte{'!'}); err == nil {
				_, _ = io.Copy(io.Discard, c) // until it ends, in whatever way
			}
		}()
	}
}

// visit is a client of greet. It keeps each connection for as long as it lasts, and prints what became of it.
func visit(address string) {
	say := func(event string) { _ = json.NewEncoder(os.Stdout).Encode(struct{ Event string }{event}) }
	for ; ; time.Sleep(200 * time.Millisecond) {
		c, err := net.Dial("tcp", address)
		if err == nil {
			if _, err = c.Read(make([]byte, 1)); err == nil {
				say("through")
				_, _ = io.Copy(io.Discard, c)
				say("cut")
			}
			c.Close()
		}
		if err != nil {
			say("refused")
		}
	}
}
