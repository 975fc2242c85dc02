package world

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/credentials/insecure"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/store"
	"countersign.io/countersign/store/storetest"
)

// Examined is a world whose members' health the test sets.
type Examined struct {
	*World
	healthMu sync.Mutex // the leader's background tasks read the health too
	Health   []peers.MemberHealth
	err      error
}

func (x *Examined) SetHealth(health []peers.MemberHealth, err error) {
	x.healthMu.Lock()
	defer x.healthMu.Unlock()
	x.Health, x.err = health, err
}

// madeAt returns the time that the members report in a health.
func madeAt(all []peers.MemberHealth) time.Time {
	for _, h := range all {
		if info, err := peers.ParseMemberInfo(h.Info); err == nil && h.ID == "m1" {
			return info.Now
		}
	}
	return time.Time{}
}

// asOf moves a health's times to now, so that a delayed test does not find wrong clocks.
func asOf(now time.Time, all []peers.MemberHealth) []peers.MemberHealth {
	late := now.Sub(madeAt(all))
	out := slices.Clone(all)
	for i, h := range out {
		info, err := peers.ParseMemberInfo(h.Info)
		if err != nil || info.Now.IsZero() {
			continue
		}
		info.Now = info.Now.Add(late)
		if raw, err := info.Marshal(); err == nil {
			out[i].Info = raw
		}
	}
	return out
}

// MemberSays returns a healthy member's health with an edited info.
func MemberSays(id string, edit func(*peers.MemberHealth, *peers.MemberInfo)) peers.MemberHealth {
	h := peers.MemberHealth{
		MemberStatus: peers.MemberStatus{ID: id, Voter: true, Leader: id == "m1"}, Reachable: true,
		Applied: 10, Commit: 10,
	}
	info := peers.MemberInfo{
		Version: "test", Level: store.Level, IssuerRenamed: true,
		StartedAt: time.Now().Add(-time.Hour), DiskFree: 50 << 30, DiskTotal: 100 << 30,
		Issuing: true, KEK: "pkcs11:x", Now: time.Now().UTC(),
		BackupEvery: 3600, BackupAt: time.Now().Add(-time.Minute),
	}
	if edit != nil {
		edit(&h, &info)
	}
	raw, err := info.Marshal()
	if err != nil {
		panic(err)
	}
	if h.Reachable {
		h.Info = raw
	}
	return h
}

// NewExamined starts an Examined.
func NewExamined(t *testing.T, edits ...func(*server.Config)) *Examined {
	x := &Examined{}
	x.World = New(t, append(edits, func(c *server.Config) {
		c.Cluster.Health = func(context.Context) ([]peers.MemberHealth, error) {
			x.healthMu.Lock()
			defer x.healthMu.Unlock()
			return asOf(time.Now(), x.Health), x.err
		}
	})...).Start(t)
	return x
}

func (x *Examined) Examine(t *testing.T) (out []string) {
	t.Helper()
	res, err := adminv1.NewCheckupClient(DialWith(t, x.Socket, insecure.NewCredentials())).
		Examine(servertest.Context(t), &adminv1.ExamineRequest{})
	if err != nil {
		t.Fatal(err)
	}
	if res.MemberId != "m1" || res.TrustDomain != "example.org" || len(res.Examined) < 8 {
		t.Errorf("examined %v at %s of %s", res.Examined, res.MemberId, res.TrustDomain)
	}
	for _, f := range res.Findings {
		if f.Where == "" || f.What == "" || f.Todo == "" {
			t.Errorf("a finding that does not say all: %v", f)
		}
		out = append(out, f.Severity+" "+f.Check+" "+f.Where+": "+f.What)
	}
	return out
}

// ThreeSay returns the health of three members, of which the last is edited.
func ThreeSay(edit func(*peers.MemberHealth, *peers.MemberInfo)) []peers.MemberHealth {
	return []peers.MemberHealth{MemberSays("m1", nil), MemberSays("m2", nil), MemberSays("m3", edit)}
}

// MutedTrust keeps changes from its watcher once muted is set.
type MutedTrust struct {
	*storetest.State
	Muted atomic.Bool
}

func (m *MutedTrust) Watch(ctx context.Context, f func([]identity.Change)) error {
	return m.State.Watch(ctx, func(changes []identity.Change) {
		if !m.Muted.Load() {
			f(changes)
		}
	})
}
