package health

import (
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"testing"
	"time"
)

// Idle connections neither block probes nor accumulate.
func TestHealthUnderSilentConnections(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan error, 1)
	why := errors.New("for a reason")
	go func() { done <- Serve(ctx, l, func() error { return why }, nil) }()
	var silent []net.Conn
	for range 3 * maxHealthConns {
		c, err := net.Dial("tcp", l.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		silent = append(silent, c)
	}
	client := http.Client{Timeout: 30 * time.Second}
	resp, err := client.Get("http://" + l.Addr().String() + "/ready")
	if err != nil {
		t.Fatal(err)
	}
	body, _ := io.ReadAll(resp.Body)
	resp.Body.Close()
	if resp.StatusCode != http.StatusServiceUnavailable || string(body) != "not ready: for a reason\n" {
		t.Errorf("answered %d %q", resp.StatusCode, body)
	}
	// The oldest connection was closed before its timeout.
	silent[0].SetReadDeadline(time.Now().Add(30 * time.Second))
	if _, err := silent[0].Read(make([]byte, 1)); err == nil {
		t.Error("the oldest connection got an answer")
	} else if ne := net.Error(nil); errors.As(err, &ne) && ne.Timeout() {
		t.Error("the oldest connection is still open")
	}
	cancel()
	if err := <-done; err != nil {
		t.Error(err)
	}
}

func TestFloodSparesOtherAddresses(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	n := &evictingListener{Listener: l}
	acceptFrom := func(ip string) net.Conn {
		client, err := (&net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(ip)}}).Dial("tcp", l.Addr().String())
		if err != nil {
			t.Skip(err) // not every system has 127.0.0.2
		}
		c, err := n.Accept()
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { client.Close(); c.Close() })
		return c
	}
	kubelet := acceptFrom("127.0.0.1")
	for range 2 * maxHealthConns {
		acceptFrom("127.0.0.2")
	}
	if _, err := kubelet.Write([]byte("x")); err != nil || len(n.open) != maxHealthConns {
		t.Errorf("%d connections are open, and the kubelet's: %v", len(n.open), err)
	}
}

func TestServeHealth(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	ctx, stop := context.WithCancel(context.Background())
	why := make(chan error, 1)
	done := make(chan error, 1)
	go func() { done <- Serve(ctx, l, func() error { return <-why }, nil) }()
	ask := func(method, path string) (int, string) {
		req, err := http.NewRequest(method, "http://"+l.Addr().String()+path, nil)
		if err != nil {
			t.Fatal(err)
		}
		res, err := http.DefaultClient.Do(req)
		if err != nil {
			t.Fatal(err)
		}
		defer res.Body.Close()
		body, _ := io.ReadAll(res.Body)
		return res.StatusCode, string(body)
	}
	why <- errors.New("no leader")
	if code, body := ask("GET", "/ready"); code != 503 || body != "not ready: no leader\n" {
		t.Errorf("%d %q", code, body)
	}
	why <- nil
	if code, body := ask("GET", "/ready"); code != 200 || body != "ready\n" {
		t.Errorf("%d %q", code, body)
	}
	if code, _ := ask("GET", "/live"); code != 200 {
		t.Errorf("/live: %d", code)
	}
	if code, _ := ask("GET", "/"); code != 404 {
		t.Errorf("/: %d", code)
	}
	if code, _ := ask("POST", "/ready"); code != 405 {
		t.Errorf("POST: %d", code)
	}
	stop()
	select {
	case err := <-done:
		if err != nil {
			t.Errorf("stopped: %v", err)
		}
	case <-time.After(time.Minute):
		t.Fatal("it does not stop")
	}
}
