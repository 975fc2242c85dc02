package intentions

import (
	"context"
	"errors"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/oldtext"
	"countersign.io/countersign/server/audit/logsearch"
	"countersign.io/countersign/server/authority/livesvids"
)

func TestStatusMergesMembers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		w.create(rule("d deny * *"))
		r := w.create(rule("a allow web db")).Intention
		serves := func(s *Service, agents ...livesvids.Delivery) {
			s.cfg.Delivery = func(to identity.Pattern, revision uint64) []livesvids.Delivery {
				if to == home+"db" && revision == r.Revision {
					return agents
				}
				return nil
			}
		}
		many := []livesvids.Delivery{{Agent: "moved", Has: true}, {Agent: "slow", Connected: true}}
		for i := range 1000 {
			many = append(many, livesvids.Delivery{Agent: fmt.Sprint(i), Has: true})
		}
		serves(w.Service, livesvids.Delivery{Agent: "moved"}, livesvids.Delivery{Agent: "gone"},
			livesvids.Delivery{Agent: "slow"})
		serves(w.member("m2"), many...)
		w.addSilent()
		w.intercept("hung", func(ctx context.Context) error {
			<-ctx.Done()
			return ctx.Err()
		})
		res, err := w.IntentionStatus(t.Context(),
			&adminv1.IntentionStatusRequest{Ids: []string{"a", "unknown", "d", "a"}})
		if err != nil || len(res.Statuses) != 2 || res.Statuses[1].Agents != 0 {
			t.Fatal(res, err)
		}
		s := res.Statuses[0]
		const want = "1003 1001 1 [gone slow] [d] [down (no answer) hung (no answer) old (older " +
			"version) wary (no answer)]"
		if got := fmt.Sprint(s.Agents, s.Delivered, s.Disconnected, s.Waiting, s.BeatenBy,
			res.SilentMembers); got != want {
			t.Errorf("got %s", got)
		}
		if _, err := w.IntentionStatus(t.Context(),
			&adminv1.IntentionStatusRequest{Ids: make([]string, 501)}); err == nil {
			t.Error("501 IDs are accepted")
		}
	})
}

// answer collects what ListTraffic sends. If stuck is set, it reads nothing.
type answer struct {
	grpc.ServerStream
	ctx   context.Context
	all   adminv1.ListTrafficResponse
	stuck bool
}

func (a *answer) Context() context.Context { return a.ctx }

func (a *answer) Send(part *adminv1.ListTrafficResponse) error {
	if a.stuck {
		<-a.ctx.Done()
	}
	proto.Merge(&a.all, part)
	return nil
}

func lastDay() *adminv1.ListTrafficRequest {
	return &adminv1.ListTrafficRequest{Since: durationpb.New(24 * time.Hour), To: home + "db"}
}

func TestTrafficOfAllMembers(t *testing.T) {
	w, dir := newWorld(t), t.TempDir()
	seen := func(to string, count uint64, report string) audit.Event {
		flow := identity.Flow{Kind: identity.TrafficConnection, From: home + "web", To: home + to, Port: 1}
		e := audit.ConnectEvent(identity.Traffic{Flow: flow, Count: count, First: w.now, Last: w.now})
		e.Details = append(e.Details, audit.Detail{Key: audit.ReportKey, Value: report})
		return e
	}
	w.record(w.Service, dir, 25*time.Hour, seen("db", 1000, "old"))
	w.record(w.Service, dir, time.Hour, seen("db", 1, "a"), seen("db", 10, "b"), seen("db", 10, "b"),
		seen("api", 5, "c"))
	w.record(w.member("m2"), t.TempDir(), time.Hour, seen("db", 100, "d"))
	w.member("m3")
	w.addSilent()
	a := &answer{ctx: t.Context()}
	want := []string{
		"down (no answer)", "m2: its audit log reaches back only", "m3: it keeps no audit files",
		"old (older", "wary (no",
	}
	if err := w.ListTraffic(lastDay(), a); err != nil || len(a.all.Traffic) != 1 || a.all.Traffic[0].Count != 111 ||
		len(a.all.Gaps) != len(want) {
		t.Fatal(&a.all, err)
	}
	oldtext.LogStart.Check(t, a.all.Gaps[1])
	_, start, _ := strings.Cut(a.all.Gaps[1], oldtext.LogStart.Words)
	if _, err := time.Parse(time.RFC3339, start); err != nil {
		t.Errorf("the gap ends with %q, want only a time in RFC 3339, which released programs parse", start)
	}
	for i, gap := range a.all.Gaps {
		if !strings.Contains(gap, want[i]) {
			t.Errorf("got %q, want %q", gap, want[i])
		}
	}
}

func TestTrafficNamesRemovedMembers(t *testing.T) {
	w := newWorld(t)
	w.record(w.Service, t.TempDir(), 25*time.Hour, oneConnection())
	w.cfg.Logs = &logsearch.Logs{KnownGaps: func(since time.Time) []string {
		return []string{w.now.Sub(since).String()}
	}}
	a := &answer{ctx: t.Context()}
	if err := w.ListTraffic(lastDay(), a); err != nil || !slices.Contains(a.all.Gaps, "24h0m0s") {
		t.Errorf("got the gaps %q (%v), want the known gaps of the last day", a.all.Gaps, err)
	}
}

func oneConnection() audit.Event {
	flow := identity.Flow{Kind: identity.TrafficConnection, From: home + "web", To: home + "db", Port: 1}
	return audit.ConnectEvent(identity.Traffic{Flow: flow, Count: 1})
}

// A long log is read in turns, here and at other members. Each record counts once, even if the clock was set back.
func TestLongLogsAreReadInTurns(t *testing.T) {
	w, e := newWorld(t), oneConnection()
	for _, slow := range []*Service{w.Service, w.member("slow")} {
		dir := t.TempDir()
		for _, hours := range []time.Duration{25, 1, 2} {
			w.record(slow, dir, hours*time.Hour, e, e)
		}
		query := slow.cfg.QueryAudit
		slow.cfg.QueryAudit = func(ctx context.Context, q audit.Query, f func([]byte) error) error {
			return query(ctx, q, func(line []byte) error { return errors.Join(f(line), context.DeadlineExceeded) })
		}
	}
	a := &answer{ctx: t.Context()}
	if err := w.ListTraffic(lastDay(), a); err != nil || a.all.Traffic[0].Count != 8 || len(a.all.Gaps) != 0 {
		t.Error(&a.all, err)
	}
}

func TestTrafficNamesADamagedLog(t *testing.T) {
	w, dir := newWorld(t), t.TempDir()
	w.record(w.Service, dir, time.Hour, oneConnection(), oneConnection())
	files, _ := filepath.Glob(dir + "/audit/*.jsonl")
	whole, err := os.ReadFile(files[0])
	w.state.Must(err)
	for _, word := range []string{`"connect"`, `"cXnnect"`, `"connect?`, "\"con\nect\""} {
		w.state.Must(os.WriteFile(files[0], []byte(strings.Replace(string(whole), `"connect"`, word, 1)), 0o600))
		a := &answer{ctx: t.Context()}
		w.state.Must(w.ListTraffic(lastDay(), a))
		if named := strings.Contains(fmt.Sprint(a.all.Gaps), "damaged"); named != (a.all.Traffic[0].Count < 2) {
			t.Errorf("%s: %v", word, &a.all)
		}
	}
}

func TestTrafficLimitsItsCallers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		for range maxCollections {
			go w.ListTraffic(lastDay(), &answer{ctx: t.Context(), stuck: true})
		}
		synctest.Wait()
		if err := w.ListTraffic(lastDay(), &answer{ctx: t.Context()}); !errors.Is(err, identity.ErrUnavailable) {
			t.Errorf("one caller too many: %v", err)
		}
		time.Sleep(sendTime + time.Second)

		// A member that cannot finish answers before the caller gives up.
		w.member("busy").scans <- struct{}{}
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		a := &answer{ctx: ctx}
		if err := w.ListTraffic(lastDay(), a); err != nil || ctx.Err() != nil ||
			!strings.Contains(a.all.Gaps[0], "timed out") {
			t.Error(&a.all, err)
		}
	})
}

func TestDenialsDoNotCrowdOutTheRest(t *testing.T) {
	var all tally
	long := strings.Repeat("x", 2000)
	for i := range 20_000 {
		all.add(identity.Traffic{Flow: identity.Flow{From: long, Port: uint16(i), Denied: true}, Count: 1})
	}
	allowed := identity.Flow{From: "web"}
	all.add(identity.Traffic{Flow: allowed, Count: identity.MaxTrafficCount})
	all.add(identity.Traffic{Flow: allowed, Count: math.MaxUint32})
	var sent uint64
	var gaps []string
	_ = all.send(nil, func(part []*meshv1.Traffic, more []string) error {
		if sent, gaps = sent+uint64(len(part)), more; len(part)*len(long) > messageBytes {
			t.Errorf("a part of %d flows", len(part))
		}
		return nil
	})
	if all.flows[allowed].Count != identity.MaxTrafficCount || sent+all.omitted != 20_001 || len(gaps) != 1 {
		t.Errorf("sent %d, omitted %d, gaps %q", sent, all.omitted, gaps)
	}
}
