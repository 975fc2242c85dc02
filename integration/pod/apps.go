package main

import (
	"bufio"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/signal"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/health"
	healthv1 "google.golang.org/grpc/health/grpc_health_v1"
)

// announce prints one event as a line of JSON.
func announce(event string, err error) {
	line := struct {
		Time  time.Time
		Event string
		Error string `json:",omitempty"`
	}{Time: time.Now(), Event: event}
	if err != nil {
		line.Error = err.Error()
	}
	_ = json.NewEncoder(os.Stdout).Encode(line)
}

// load requests a URL for ever, on a connection that it keeps and on new ones. It reports each failure, and each run of
// ten successes of both kinds.
func load(url string) {
	kept := &http.Client{Timeout: 15 * time.Second, Transport: &http.Transport{}}
	fresh := &http.Client{Timeout: 15 * time.Second, Transport: &http.Transport{DisableKeepAlives: true}}
	for good := 0; ; time.Sleep(20 * time.Millisecond) {
		client := kept
		if good%2 == 0 {
			client = fresh
		}
		if err := get(client, url); err != nil {
			good = 0
			announce("failed", err)
		} else if good++; good%20 == 0 {
			announce("served", nil)
		}
	}
}

func get(client *http.Client, url string) error {
	res, err := client.Get(url)
	if err != nil {
		return err
	}
	defer res.Body.Close()
	if _, err = io.Copy(io.Discard, res.Body); err == nil && res.StatusCode != http.StatusOK {
		return fmt.Errorf("status %s", res.Status)
	}
	return err
}

// publish sends a word through a NATS server to itself. Like every NATS client, it waits for the server's greeting.
func publish(address, word string) error {
	c, err := net.Dial("tcp", address)
	if err != nil {
		return err
	}
	defer c.Close()
	_ = c.SetDeadline(time.Now().Add(8 * time.Second))
	lines := bufio.NewScanner(c)
	for lines.Scan() {
		if strings.HasPrefix(lines.Text(), "INFO ") {
			fmt.Fprintf(c, "CONNECT {}\r\nSUB %s 1\r\nPUB %[1]s %d\r\n%[1]s\r\n", word, len(word))
		} else if lines.Text() == word {
			fmt.Println(word)
			return nil
		}
	}
	return fmt.Errorf("no message came back: %v", lines.Err())
}

// probed passes the kubelet's probe of one kind (http, tcp or grpc) until SIGUSR1, and fails it from then on. The HTTP
// server wants the header X-Probe, and reports a request for /stop.
func probed(kind, address string) error {
	signals := make(chan os.Signal, 1)
	signal.Notify(signals, syscall.SIGUSR1, syscall.SIGTERM)
	l, err := net.Listen("tcp", address)
	if err != nil {
		return err
	}
	fail := func() { l.Close() }
	switch kind {
	case "http":
		var sick atomic.Bool
		fail = func() { sick.Store(true) }
		go http.Serve(l, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if r.URL.Path == "/stop" {
				announce("hook", nil)
			} else if sick.Load() || r.Header.Get("X-Probe") == "" {
				w.WriteHeader(http.StatusServiceUnavailable)
			}
		}))
	case "grpc":
		server, state := grpc.NewServer(), health.NewServer()
		healthv1.RegisterHealthServer(server, state)
		fail = state.Shutdown
		go server.Serve(l)
	default:
		go func() {
			for c, err := l.Accept(); err == nil; c, err = l.Accept() {
				c.Close()
			}
		}()
	}
	for <-signals == syscall.SIGUSR1 {
		fail()
	}
	return nil
}
