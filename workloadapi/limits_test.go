package workloadapi

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/attestor"
)

// podOf attests a caller named POD-CONTAINER.
func podOf(_ context.Context, name string) (*attestor.Workload, error) {
	pod, _, _ := strings.Cut(name, "-")
	return &attestor.Workload{Key: name, PodUID: pod}, nil
}

func TestIdentifyPeer(t *testing.T) {
	path := filepath.Join(shortDir(t), "s")
	l := must(net.Listen("unix", path))
	defer l.Close()
	var got []caller
	for range 2 {
		c := must(net.Dial("unix", path))
		defer c.Close()
		s := must(l.Accept())
		defer s.Close()
		got = append(got, must(identifyPeer(s.(*net.UnixConn))))
	}
	if got[0] != got[1] || got[0].uid != uint32(os.Getuid()) || got[0].key == "" {
		t.Errorf("one process is two callers: %+v", got)
	}
}

// One user's flood starves neither another user in the same control group nor, through many control groups, the same
// uid in pods.
func TestLimitsAreOfUsers(t *testing.T) {
	limits := must(Limits{
		Caller: Quota{Connections: 4}, User: Quota{Connections: 10}, Total: Quota{Connections: 1000},
	}.withDefaults())
	a := newAdmission(limits, slog.New(slog.DiscardHandler))
	open := func(uid uint32, group string) error {
		c := caller{uid: uid, group: group}
		c.key = c.user() + " in " + group
		return a.open(new(conn), c)
	}
	flood := func(uid uint32, group string) (n int) {
		for n < 100 && open(uid, group) == nil {
			n++
		}
		return n
	}
	if n := flood(1000, "session"); n != 4 {
		t.Errorf("a user has %d connections by one control group", n)
	}
	if err := open(1001, "session"); err != nil {
		t.Errorf("another user of the control group: %v", err)
	}
	total := 4
	for i := range 10 {
		total += flood(1000, fmt.Sprint("made up ", i))
	}
	if total != 10 {
		t.Errorf("a user has %d connections by many control groups", total)
	}
	if err := a.open(new(conn), caller{key: "container", uid: 1000, inPod: true}); err != nil {
		t.Errorf("a pod whose user has the same uid: %v", err)
	}
	// A caller that can change its uid still counts as one.
	total = 0
	for uid := range uint32(100) {
		total += flood(2000+uid, "container beside kubernetes")
	}
	if total != 10 {
		t.Errorf("a control group has %d connections by many users", total)
	}
}

// Idle accounts do not accumulate, but are kept long enough that reconnecting gains nothing.
func TestSharesAreForgotten(t *testing.T) {
	a := newAdmission(DefaultLimits(), slog.New(slog.DiscardHandler))
	for i := range 10000 {
		c := new(conn)
		if err := a.open(c, caller{key: fmt.Sprint("caller ", i), uid: uint32(i)}); err != nil {
			t.Fatal(err)
		}
		a.close(c)
		for _, s := range a.accounts { // as if a second had passed
			s.idleAt = s.idleAt.Add(-2 * time.Second)
			break
		}
		if i%500 == 0 {
			for _, s := range a.accounts {
				s.idleAt = s.idleAt.Add(-2 * time.Second)
			}
		}
	}
	if n := len(a.accounts); n > 4096 {
		t.Errorf("%d shares are kept of callers that are gone", n)
	}
	c := new(conn)
	if err := a.open(c, caller{key: "quick", uid: 1}); err != nil {
		t.Fatal(err)
	}
	a.close(c)
	a.dropIdleAccounts()
	if a.accounts["quick"] == nil {
		t.Error("hanging up makes a caller's measure of work new")
	}
	c = new(conn)
	if err := a.open(c, caller{key: "refused", uid: 1}); err != nil {
		t.Fatal(err)
	}
	for range 100 * 80 { // 100 seconds' worth
		a.chargeWork(c, workOfRefusal)
	}
	a.close(c)
	a.accounts["refused"].idleAt = time.Now().Add(-2 * time.Second)
	a.dropIdleAccounts()
	if a.accounts["refused"] == nil {
		t.Error("what refusals cost is forgotten before it is paid")
	}
}
