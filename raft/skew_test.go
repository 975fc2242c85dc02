package raft

import (
	"encoding/hex"
	"log/slog"
	"strings"
	"testing"
)

// TestFramesOfProtocol1 pins the bytes that members of the first release send and understand.
func TestFramesOfProtocol1(t *testing.T) {
	t.Parallel()
	for want, f := range map[string]frame{
		"0101000000000000000700000003636d64":             {kindPropose, 7, []byte("cmd")},
		"0102000000000000000700000006696400613a31":       {kindAdd, 7, []byte("id\x00a:1")},
		"01030000000000000007000000026964":               {kindRemove, 7, []byte("id")},
		"0104000000000000000700000000":                   {kindBarrier, 7, nil},
		"0105000000000000000700000000":                   {kindStatus, 7, nil},
		"0106000000000000000000000000":                   {kindPing, 0, nil},
		"0181000000000000000700000009000000000000000578": {kindOK, 7, answer{5, []byte("x")}.payload()},
		"0182000000000000000700000003776879":             {kindNotExecuted, 7, []byte("why")},
		"0183000000000000000700000003776879":             {kindUnknown, 7, []byte("why")},
		"0184000000000000000700000003776879":             {kindRefused, 7, []byte("why")},
		"0185000000000000000700000000":                   {kindPong, 7, nil},
		"0186000000000000000000000000":                   {kindGoodbye, 0, nil},
		"0107000000000000000700000000":                   {kindTerm, 7, nil},
		"0108000000000000000700000000":                   {kindReadIndex, 7, nil},
		"01090000000000000007000000026964":               {kindTransfer, 7, []byte("id")},
	} {
		if b, err := appendFrame(nil, f); err != nil || hex.EncodeToString(b) != want {
			t.Errorf("kind %#x: %x, %v; want %s", f.kind, b, err, want)
		}
	}
}

// TestSkew checks what a member of the last release needs from leaders and followers: a pong that announces protocol
// 2, writes, read barriers and statuses. TestSkewWithLastRelease in the suite upgrade runs that release itself.
func TestSkew(t *testing.T) {
	t.Parallel()
	logged := &syncBuffer{}
	c := newCluster(t, 3, func(c *Config) {
		c.Info = func() []byte { return []byte("here") }
		c.Log = slog.New(slog.NewTextHandler(logged, nil))
	})
	for _, m := range c.members {
		conn, err := c.others(m)[0].mux.dial(within(t), m.name, m.address, connForward)
		if err != nil {
			t.Fatal(err)
		}
		ping, _ := appendFrame(nil, frame{kind: kindPing})
		conn.Write(ping)
		if f, err := readFrame(conn); err != nil || f.kind != kindPong || string(f.payload) != "\x02" {
			t.Errorf("%s answers a ping with %+v, %v", m.name, f, err)
		}
		conn.Close()
		c.propose(m, m.name)
		if err := m.ReadBarrier(within(t)); err != nil {
			t.Fatalf("%s: barrier: %v", m.name, err)
		}
		all, err := m.Health(within(t))
		if err != nil {
			t.Fatal(err)
		}
		for _, h := range all {
			if !h.Reachable || string(h.Info) != "here" {
				t.Errorf("%s sees %+v", m.name, h)
			}
		}
	}
	if strings.Contains(logged.String(), "cannot decode") {
		t.Error("a member did not understand another")
	}
}
