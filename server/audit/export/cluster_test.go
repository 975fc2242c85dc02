package export

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/test/bufconn"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/audit/logsearch"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/rpc"
)

// cluster has members with real audit logs, which talk gRPC in memory. Use it within synctest.Test.
type cluster struct {
	t       *testing.T
	mu      sync.Mutex
	ports   map[string]*bufconn.Listener
	members map[string]*member
}

type member struct {
	*Service
	log    *audit.Log
	dir    string
	stop   func() // ends its connections
	denial error  // with which the interceptor answers every call, if set
}

func newCluster(t *testing.T, ids ...string) *cluster {
	c := &cluster{t: t, ports: map[string]*bufconn.Listener{}, members: map[string]*member{}}
	for _, id := range ids {
		c.add(id)
	}
	return c
}

func (c *cluster) add(id string) *member {
	m := &member{dir: filepath.Join(c.t.TempDir(), "audit")}
	var err error
	if m.log, err = audit.New(audit.Config{Member: id, Dir: m.dir, Reserve: 1 << 16}); err != nil {
		c.t.Fatal(err)
	}
	done := make(chan error, 1)
	go func() { done <- m.log.Run(c.t.Context()) }()
	c.t.Cleanup(func() { <-done })
	synctest.Wait()
	m.Service = New(Config{
		Self:  peers.Self{MemberID: id, Now: time.Now, Log: slog.New(slog.DiscardHandler)},
		State: stateWithLogs{},
		Audit: m.log, Cluster: c,
	})
	c.members[id] = m
	c.start(id)
	return m
}

// start serves a member. Its connections end as those of package rpc do.
func (c *cluster) start(id string) {
	withCode := func(srv any, stream grpc.ServerStream, _ *grpc.StreamServerInfo, handle grpc.StreamHandler) error {
		if denial := c.members[id].denial; denial != nil {
			return denial
		}
		err := handle(srv, stream)
		if errors.Is(err, identity.ErrPrecondition) { // as package rpc does
			return api.ToStatus(err)
		}
		return err
	}
	g := grpc.NewServer(grpc.StreamInterceptor(withCode), grpc.KeepaliveParams(keepalive.ServerParameters{
		MaxConnectionAge: time.Minute, MaxConnectionAgeGrace: rpc.GuestGrace,
	}))
	memberv1.RegisterAuditLogServer(g, struct {
		memberv1.UnsafeAuditLogServer
		*Service
	}{Service: c.members[id].Service})
	c.members[id].stop = g.Stop
	c.serve(id, g)
}

func (c *cluster) serve(id string, g *grpc.Server) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.ports[id] = bufconn.Listen(1 << 16)
	go g.Serve(c.ports[id])
	c.t.Cleanup(g.Stop)
}

func (c *cluster) Members() (out []peers.MemberStatus) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for id := range c.ports {
		out = append(out, peers.MemberStatus{ID: id})
	}
	return out
}

func (c *cluster) Dial(_ context.Context, m identity.Member) (*grpc.ClientConn, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	port := c.ports[m.ID]
	return grpc.NewClient("passthrough:///"+m.ID, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithStaticStreamWindowSize(64<<10), grpc.WithStaticConnWindowSize(64<<10),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return port.DialContext(ctx) }))
}

// mint records each name at the member of its first letter, a millisecond after the one before.
func (c *cluster) mint(names string) {
	for name := range strings.FieldsSeq(names) {
		time.Sleep(time.Millisecond)
		e := audit.Event{Action: audit.MintJWT, Outcome: audit.OK, Subjects: []string{name}}
		if err := c.members[name[:1]].log.Record(c.t.Context(), e); err != nil {
			c.t.Fatal(err)
		}
	}
}

// answer collects the subjects and warnings that member a sends. It reads nothing until gate, if any, is closed.
type answer struct {
	grpc.ServerStream
	ctx  context.Context
	gate chan struct{}

	mu              sync.Mutex
	names, warnings []string
}

func (a *answer) Context() context.Context { return a.ctx }

func (a *answer) Send(m *adminv1.ClusterRecords) error {
	if a.gate != nil {
		<-a.gate
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	a.warnings = append(a.warnings, m.Warnings...)
	for _, line := range m.Lines {
		r, err := audit.Parse([]byte(line))
		if err != nil {
			return err
		}
		a.names = append(a.names, r.Subjects[0])
	}
	return nil
}

// want checks and forgets what has arrived. Each warning is given by its beginning.
func (a *answer) want(t *testing.T, names string, warnings ...string) {
	t.Helper()
	a.mu.Lock()
	defer a.mu.Unlock()
	slices.Sort(a.warnings)
	if strings.Join(a.names, " ") != names || !slices.EqualFunc(a.warnings, warnings, strings.HasPrefix) {
		t.Errorf("got %.200q and %q\nwant %.200q and %q", strings.Join(a.names, " "), a.warnings, names, warnings)
	}
	a.names, a.warnings = nil, nil
}

func (c *cluster) ask(a *answer, q *adminv1.AuditQuery) (done chan error) {
	a.ctx, q.Actions, done = c.t.Context(), []string{"mint."}, make(chan error, 1)
	asked := c.members["a"]
	go func() { done <- asked.QueryCluster(q, a) }()
	return done
}

func (c *cluster) query(q *adminv1.AuditQuery) *answer {
	a := &answer{}
	if err := <-c.ask(a, q); err != nil {
		c.t.Fatal(err)
	}
	return a
}

func TestQueryMergesByTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, "a", "b", "c", "d")
		c.mint("b1 a1 c1 c2 a2 b2 b3 c3")
		c.query(&adminv1.AuditQuery{}).want(t, "b1 a1 c1 c2 a2 b2 b3 c3")
		c.query(&adminv1.AuditQuery{Subject: "2"}).want(t, "c2 a2 b2")
		c.query(&adminv1.AuditQuery{Tail: 4}).want(t, "a2 b2 b3 c3")
		c.query(&adminv1.AuditQuery{Tail: 100, Subject: "c"}).want(t, "c1 c2 c3")
		err := <-c.ask(&answer{}, &adminv1.AuditQuery{Tail: audit.MaxTail + 1})
		if !errors.Is(err, identity.ErrInvalid) {
			t.Errorf("a tail beyond the limit: %v", err)
		}
	})
}

type queryFunc func(context.Context, audit.Query, func([]byte) error) error

func (f queryFunc) Query(ctx context.Context, q audit.Query, each func([]byte) error) error {
	return f(ctx, q, each)
}

func TestQueryNamesMissingMembers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, "a", "broken", "down", "hung", "slow", "wary")
		c.members["b"], c.members["s"] = c.members["broken"], c.members["slow"]
		c.mint("s1 a1 b1 b2 b3")
		file, _ := filepath.Glob(c.members["b"].dir + "/*.jsonl")
		text, _ := os.ReadFile(file[0])
		if err := os.WriteFile(file[0], bytes.Replace(text, []byte(`["b2"]`), []byte(`["bX"]`), 1), 0o600); err != nil {
			t.Fatal(err)
		}
		c.members["down"].stop()
		c.members["hung"].cfg.Audit = queryFunc(func(ctx context.Context, _ audit.Query, _ func([]byte) error) error {
			<-ctx.Done()
			return ctx.Err()
		})
		c.add("nofiles").cfg.Audit = new(audit.Log)
		slow := c.members["slow"]
		slow.cfg.Audit = queryFunc(func(ctx context.Context, q audit.Query, each func([]byte) error) error {
			for range 4 * silence / time.Second { // a long search without a match is no silence
				time.Sleep(time.Second)
				if err := q.Progress(false); err != nil {
					return err
				}
			}
			return slow.log.Query(ctx, q, each)
		})
		c.members["wary"].denial = errors.New("a is not on the list")
		c.query(&adminv1.AuditQuery{}).want(t, "s1 a1 b1 bX b3",
			"member broken: its audit log is damaged",
			"member down: its records are missing: it did not answer",
			"member hung: its records are missing: it did not answer for 5s",
			"member nofiles: its records are missing: reading the audit log",
			"member wary: its records are missing: a is not on the list")

		alone := &cluster{t: t, members: map[string]*member{"a": c.members["b"]}}
		alone.members["a"].cfg.Cluster = alone
		alone.query(&adminv1.AuditQuery{}).want(t, "b1 bX b3", "member broken: its audit log is damaged")
	})
}

func TestSearchGoesOnWithoutOwnFiles(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, "a", "b", "c", "down")
		c.mint("b1")
		c.members["a"].cfg.Audit, c.members["c"].cfg.Audit = new(audit.Log), new(audit.Log)
		c.members["down"].stop()
		logs := logsearch.Logs{Query: c.members["a"].QueryCluster}
		var found []string
		keep := func(r *audit.Record) { found = r.Subjects }
		if gaps := logs.Search(t.Context(), keep, &adminv1.AuditQuery{}); len(gaps) != 3 {
			t.Errorf("the gaps are %q, want the two members without files and the one that is down", gaps)
		}
		found = nil
		gaps := logs.Search(logsearch.OfKeptLogs(t.Context()), keep, &adminv1.AuditQuery{})
		if !slices.Equal(found, []string{"b1"}) || len(gaps) != 1 || !strings.Contains(gaps[0], "member down") {
			t.Errorf("found %q with the gaps %q, want b1 and only the member that is down", found, gaps)
		}
	})
}

func TestSearchThatTimesOutKeepsWhatItHasFound(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, "a", "b")
		c.mint("b1 a1 b2")
		c.serve("slow", grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
			<-stream.Context().Done()
			return stream.Context().Err()
		})))
		logs := logsearch.Logs{Query: c.members["a"].QueryCluster}
		var found []string
		keep := func(r *audit.Record) { found = append(found, r.Subjects...) }

		gaps := logs.SearchWithin(t.Context(), time.Second, logsearch.Aliases{}, keep, &adminv1.AuditQuery{})
		if want := []string{"b1", "a1", "b2"}; !slices.Equal(found, want) || !logsearch.TimedOut(gaps) {
			t.Errorf("found %q with the gaps %q, want %q and a timeout", found, gaps, want)
		}
	})
}

func TestSearchFindsItsFurtherTextsAtEveryMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, "a", "b")
		c.mint("a1 a2 b1 b2 b3")
		logs := logsearch.Logs{Query: c.members["a"].QueryCluster}
		var found []string
		keep := func(r *audit.Record) { found = append(found, r.Subjects...) }
		gaps := logs.SearchWithin(t.Context(), time.Minute, logsearch.Aliases{Subject: []string{"a2", "b3"}}, keep,
			&adminv1.AuditQuery{Subject: "b1", Actions: []string{string(audit.MintJWT)}})
		if want := []string{"a2", "b1", "b3"}; !slices.Equal(found, want) || len(gaps) > 0 {
			t.Errorf("found %q with the gaps %q, want %q and no gap", found, gaps, want)
		}
	})
}

func TestFollowOutlastsMembersAndConnections(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, a := newCluster(t, "a", "b", "c", "d"), &answer{}
		c.mint("d0 b1 c1 a1 b2")
		c.members["d"].stop()
		c.ask(a, &adminv1.AuditQuery{Tail: 3, Follow: true})
		after := func(d time.Duration, names string, warnings ...string) {
			t.Helper()
			time.Sleep(d)
			synctest.Wait()
			a.want(t, names, warnings...)
		}
		after(time.Second, "c1 a1 b2", "member d: its records are missing")
		c.mint("c2 a2 b3")
		after(time.Second, "c2 a2 b3")

		// A record that reaches its disk late still comes first.
		early := audit.Event{Action: audit.MintJWT, Outcome: audit.OK, Subjects: []string{"c3"}, Time: time.Now()}
		c.mint("a3")
		after(reorderWindow/2, "")
		c.members["c"].log.Note("", early)
		after(time.Second, "c3 a3")

		after(5*time.Minute, "") // several connections end meanwhile
		c.members["b"].stop()
		c.mint("b4 c4 d1")
		after(time.Minute, "c4", "member b: its records after number")
		c.start("b")
		after(time.Minute, "b4", "member b: it is reachable again")
		c.start("d")
		after(time.Minute, "d1", "member d: it is reachable again")
		c.add("e")
		c.mint("e1")
		after(time.Minute, "e1")
		c.members["b"].stop()
		after(time.Minute, "", "member b: its records after number")
		c.add("b") // with an empty disk
		c.mint("b5")
		after(time.Minute, "b5", "member b: it is reachable again", "member b: it started a new audit log")
	})
}

// While the caller reads nothing, the members stop reading too. Their connections end, and nothing is lost or repeated.
func TestSlowCallerTakesBoundedMemory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, a := newCluster(t, "a", "b"), &answer{gate: make(chan struct{})}
		b, padding := c.members["b"], strings.Repeat("x", 500)
		var want []string
		for range 100 {
			events := make([]audit.Event, 60)
			for i := range events {
				want = append(want, strconv.Itoa(len(want)))
				events[i] = audit.Event{Action: audit.MintJWT, Outcome: audit.OK, Subjects: want[len(want)-1:]}
				for key := range 3 {
					events[i].Details = append(events[i].Details, audit.Detail{Key: fmt.Sprint(key), Value: padding})
				}
			}
			if err := b.log.Record(t.Context(), events...); err != nil {
				t.Fatal(err)
			}
		}
		var read, calls atomic.Int64
		b.cfg.Audit = queryFunc(func(ctx context.Context, q audit.Query, each func([]byte) error) error {
			if q.Tail == 0 {
				calls.Add(1)
			}
			return b.log.Query(ctx, q, func(line []byte) error { read.Add(int64(len(line))); return each(line) })
		})
		done := c.ask(a, &adminv1.AuditQuery{})
		time.Sleep(10 * time.Minute)
		if n := read.Load(); n == 0 || n > 2*queueBytes {
			t.Errorf("%d bytes were read ahead", n)
		}
		close(a.gate)
		if err := <-done; err != nil || calls.Load() != 2 {
			t.Errorf("%d calls: %v", calls.Load(), err)
		}
		a.want(t, strings.Join(want, " "))
	})
}
