package harness

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/integration/cluster"
)

// Networks numbers the bridges of this process.
var Networks atomic.Int32

// Faults is a cluster under load, with two workloads that shake hands all the time.
type Faults struct {
	*World
	*Load
	Agent  *cluster.Agent
	Client *EventLog

	lastStop time.Time // of a member, by Swap
}

// Verify runs after each fault. It checks that no write is lost, no call failed unexpectedly, and the workloads noticed
// nothing.
func (f *Faults) Verify(t *testing.T) {
	t.Helper()
	f.Check(t)
	f.Client.Mu.Lock()
	ok := f.Client.OK
	f.Client.Mu.Unlock()
	f.Client.Wait(t, f.World.Ctx, "handshakes", func(e *EventLog) bool { return e.OK > ok })
	if f.Client.Failures() > 0 {
		t.Errorf("%d handshakes failed: %v", f.Client.Failures(), f.Client.Errors())
	}
}

func (f *Faults) Stand(m *cluster.Member) *Stand {
	for _, s := range f.members {
		if s.name == m.Name {
			return s
		}
	}
	panic("no such member: " + m.Name)
}

// LeaderAnd is the leader and the others.
func (f *Faults) LeaderAnd() (leader *cluster.Member, others []*cluster.Member) {
	f.T.Helper()
	f.Eventually("there is a leader", func() error {
		if leader = f.Leader(f.World.Ctx); leader == nil {
			return errors.New("none")
		}
		return nil
	})
	for _, m := range f.Members {
		if m != leader {
			others = append(others, m)
		}
	}
	return leader, others
}

func (f *Faults) Restart(t *testing.T, m *cluster.Member) {
	t.Helper()
	if err := f.RestartMember(f.World.Ctx, m); err != nil {
		t.Fatal(err)
	}
	f.Stand(m).Up(f.Load.Ctx)
	f.Progress()
}

// Until issues from one member until it refuses, and checks when and how it does.
func (l *Load) Until(t *testing.T, m *cluster.Member, killed time.Time, stale time.Duration) {
	t.Helper()
	conn, err := l.client.Dial(m.Address)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	c := workloadv1.NewWorkloadClient(conn)
	_, public, err := cluster.NewKey()
	if err != nil {
		t.Fatal(err)
	}
	// A leader needs one lease period to notice that it has lost its quorum, and a loaded machine adds some delay.
	const slack = 5 * time.Second
	issued := 0
	for {
		began := time.Now()
		ctx, cancel := context.WithTimeout(l.W.Ctx, 30*time.Second)
		_, err := cluster.Issue(ctx, c, l.token, public)
		cancel()
		after := began.Sub(killed)
		switch {
		case err == nil && after > stale+slack:
			t.Fatalf("%s issues %v after the last leader died, more than max_staleness (%v)", m.Name, after, stale)
		case err == nil:
			issued++
			time.Sleep(10 * time.Millisecond)
			continue
		}
		if status.Code(err) != codes.Unavailable || !strings.Contains(err.Error(), "has not heard from a leader") ||
			!strings.Contains(err.Error(), "use another member") {
			t.Errorf("%s: got %v, want Unavailable and the reason", m.Name, err)
		}
		if issued == 0 || after < stale/2 {
			t.Errorf("%s stopped issuing %v after the last leader died, with max_staleness %v", m.Name, after, stale)
		}
		t.Logf("%s issued %d more in %v", m.Name, issued, after.Round(time.Millisecond))
		return
	}
}

// Swap restarts a member with the binaries in a folder.
func (f *Faults) Swap(t *testing.T, m *cluster.Member, bin string) {
	t.Helper()
	// An agent backs off after more sessions in a row than there are members, if each has lasted less than a second.
	// That keeps it from looping, and no admin restarts the members so fast.
	time.Sleep(time.Until(f.lastStop.Add(1200 * time.Millisecond)))

	f.Stand(m).Down()
	m.Stop()
	f.lastStop = time.Now()
	if m.Code() != 0 {
		t.Errorf("%s: exit code %d", m.Name, m.Code())
	}
	f.Progress()
	f.Bin = bin
	f.Restart(t, m)
}
