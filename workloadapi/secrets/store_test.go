package secrets

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/api"
	nodev1 "countersign.io/countersign/api/node/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
)

// rig is a Store with its agent and member. A workload's key is also its identity's path.
type rig struct {
	*Store
	t *testing.T

	mu                                sync.Mutex
	values                            map[string]*secretv1.Secret
	revision                          uint64
	down                              error
	slow, patience                    time.Duration
	reads, leases, streams, now, peak int
	stream                            *changesStream
	svidEnd                           time.Time
	spent                             []string // of the last read of a login
	reader                            string
	readers                           []string // nil: all that were identified
	identified                        []string
}

func bubble(t *testing.T, f func(*rig)) {
	synctest.Test(t, func(t *testing.T) {
		r := &rig{t: t, values: map[string]*secretv1.Secret{}, revision: 10, svidEnd: time.Now().Add(48 * time.Hour)}
		r.Store = New(r, slog.New(slog.DiscardHandler))
		go r.Run(t.Context())
		f(r)
	})
}

func as(key string) attestor.Func {
	return func(context.Context) (*attestor.Workload, error) { return &attestor.Workload{Key: key}, nil }
}

func (*rig) CountReread(*identity.X509SVID, string, uint64, bool) {}

func (r *rig) Identify(ctx context.Context, attest attestor.Func) (string, *identity.Update, error) {
	w, err := attest(ctx)
	if err != nil {
		return "", nil, err
	}
	id := spiffeid.RequireFromString("spiffe://example.org/" + w.Key)
	r.with(func() { r.identified = append(r.identified, id.String()) })
	return w.Key, &identity.Update{SVIDs: []identity.X509SVID{{ID: id, NotAfter: r.svidEnd}}}, nil
}

func (r *rig) Ask(ctx context.Context, _ attestor.Func, since uint64, _ bool, slow time.Duration,
	ask func(context.Context, grpc.ClientConnInterface, *workloadv1.Evidence) (uint64, error)) error {
	end, _ := ctx.Deadline()
	r.with(func() { r.patience = min(slow, time.Until(end)) })
	revision, err := ask(ctx, r, nil)
	if err == nil && revision != 0 && revision < since {
		return identity.ErrUnavailable
	}
	return err
}

func (*rig) AskWithProofs(context.Context, []identity.X509SVID, uint64,
	func(context.Context, grpc.ClientConnInterface, []*nodev1.Proof) (uint64, error)) error {
	panic("a process needs no API server, so its secrets must cost no check")
}

func (r *rig) WithMembers(ctx context.Context, _ func(error), use func(context.Context, grpc.ClientConnInterface)) {
	for ctx.Err() == nil {
		use(ctx, r)
	}
}

func (r *rig) with(f func()) {
	r.mu.Lock()
	f()
	r.mu.Unlock()
}

func (r *rig) Invoke(_ context.Context, _ string, in, out any, _ ...grpc.CallOption) error {
	var slow time.Duration
	r.with(func() { r.reads++; r.now++; r.peak, slow = max(r.peak, r.now), r.slow })
	time.Sleep(slow)
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.now--; r.down != nil {
		return r.down
	}
	if put, ok := in.(*secretv1.WriteSecretRequest); ok {
		r.values[put.Put.Name] = &secretv1.Secret{Name: put.Put.Name, Id: "put", Value: put.Put.Value}
		return nil
	}
	req, resp := in.(*secretv1.ReadSecretRequest), out.(*secretv1.ReadSecretResponse)
	name, now := req.Get.Name, time.Now()
	s := r.values[name]
	if name == "database/shop" {
		s, r.spent = r.values[req.Have], req.Spent
	}
	if name == "database/shop" && (s == nil || !now.Before(s.RefreshAt.AsTime())) {
		r.leases++
		id := fmt.Sprint("lease", r.leases)
		s = &secretv1.Secret{
			Name: name, Id: id, Value: []byte(id), CreatedAt: api.TimeToWire(now),
			RefreshAt: api.TimeToWire(now.Add(2 * time.Minute)), ExpiresAt: api.TimeToWire(now.Add(3 * time.Minute)),
		}
		r.values[id] = s
	}
	resp.Revision, resp.Secret = r.revision, proto.CloneOf(s)
	resp.Reader, resp.Readers = r.reader, r.readers
	if resp.Readers == nil {
		resp.Readers = append([]string{firstID}, r.identified...)
	}
	if s == nil {
		resp.Refused = &workloadv1.Error{Code: uint32(codes.PermissionDenied), Message: "refused"}
	} else if s.Id == req.Have {
		resp.Unchanged, resp.Secret.Value = true, nil
	}
	return nil
}

type changesStream struct {
	grpc.ClientStream
	ctx   context.Context
	names chan []string // nil breaks the stream
}

func (r *rig) NewStream(ctx context.Context, _ *grpc.StreamDesc, method string,
	_ ...grpc.CallOption) (grpc.ClientStream, error) {
	if method != secretv1.Broker_Changes_FullMethodName {
		return nil, status.Error(codes.Unimplemented, method)
	}
	s := &changesStream{ctx: ctx, names: make(chan []string, 100)}
	r.with(func() { r.streams++; r.stream = s })
	return s, nil
}

func (s *changesStream) SendMsg(m any) error {
	if names := m.(*secretv1.ChangesRequest).Watch; names != nil {
		s.names <- names
	}
	return nil
}

func (s *changesStream) RecvMsg(m any) error {
	select {
	case names := <-s.names:
		if m.(*secretv1.ChangesResponse).Names = names; names != nil {
			return nil
		}
	case <-s.ctx.Done():
	}
	return status.Error(codes.Unavailable, "broken")
}

// put changes a secret silently. The empty value refuses it.
func (r *rig) put(name, value string, ttl time.Duration) {
	r.with(func() {
		r.revision++
		r.values[name] = &secretv1.Secret{Name: name, Id: value, Value: []byte(value)}
		if ttl != 0 {
			r.values[name].ExpiresAt = api.TimeToWire(time.Now().Add(ttl))
		}
		if value == "" {
			delete(r.values, name)
		}
	})
}

func (r *rig) tell(names ...string) { r.with(func() { r.stream.names <- names }) }

type watcher struct {
	r     *rig
	last  State
	end   chan error // ends the identity
	leave func()
}

func (r *rig) watch(key, name string) *watcher {
	return r.watchAs(key, Request{Names: []string{name}})
}

func (r *rig) watchAs(key string, req Request) *watcher {
	ctx, cancel := context.WithCancel(r.t.Context())
	w := &watcher{r: r, end: make(chan error, 1), leave: cancel}
	identities := func(ctx context.Context, _ func(*identity.Update) error) error {
		select {
		case err := <-w.end:
			return err
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	go r.Watch(ctx, as(key), identities, req, func(changed []State) error {
		for _, st := range changed {
			r.with(func() { w.last = st })
		}
		return nil
	})
	return w
}

func (w *watcher) want(value string, err error) {
	w.r.t.Helper()
	synctest.Wait()
	w.r.mu.Lock()
	defer w.r.mu.Unlock()
	if string(w.last.Secret.GetValue()) != value || !errors.Is(w.last.Err, err) {
		w.r.t.Fatalf("has %q, %v: want %q, %v", w.last.Secret.GetValue(), w.last.Err, value, err)
	}
}

func (r *rig) wantGet(key, name, value string, want error) {
	r.t.Helper()
	if got, err := r.Get(r.t.Context(), as(key), name, 0); string(got.GetValue()) != value || !errors.Is(err, want) {
		r.t.Errorf("got %q, %v: want %q, %v", got.GetValue(), err, value, want)
	}
}

func TestFollowChanges(t *testing.T) {
	bubble(t, func(r *rig) {
		r.put("a", "one", 0)
		r.wantGet("w", "a", "one", nil)
		if synctest.Wait(); r.streams != 0 {
			r.t.Error("a stream was opened without a follower")
		}
		w := r.watch("w", "a")
		w.want("one", nil)
		r.put("a", "two", 0)
		r.tell("a")
		w.want("two", nil)
		r.tell() // a change between two streams
		r.put("a", "three", 0)
		time.Sleep(time.Second)
		w.want("three", nil)
		r.put("a", "", 0)
		r.tell("a")
		w.want("", identity.ErrDenied)
		r.wantGet("w", "a", "", identity.ErrDenied)
		r.put("a", "four", 0)
		r.tell("a")
		w.want("four", nil)
		reads := r.reads
		if time.Sleep(time.Hour); r.reads != reads {
			r.t.Error("it polls")
		}
		w.end <- identity.ErrDenied
		w.want("", identity.ErrDenied)
		if len(r.entries)+len(r.accounts)+len(r.followed)+r.total.bytes != 0 {
			r.t.Error("something is held after the identity's end")
		}
	})
}

func TestRenewalIsTold(t *testing.T) {
	bubble(t, func(r *rig) {
		r.put("a", "one", 0)
		renewed := r.svidEnd.Add(time.Hour)
		identities := func(ctx context.Context, send func(*identity.Update) error) error {
			time.Sleep(time.Minute)
			_, u, _ := r.Identify(ctx, as("w"))
			u.SVIDs[0].NotAfter = renewed
			_ = send(u)
			<-ctx.Done()
			return ctx.Err()
		}
		set := NewSet([]Item{{Selector{Name: "a"}, "a", nil}})
		go r.Watch(r.t.Context(), as("w"), identities, Request{Names: set.Names()},
			func(changed []State) error {
				r.with(func() { set.Apply(changed[0]) })
				return nil
			})
		for _, at := range []time.Time{r.svidEnd, renewed} {
			time.Sleep(time.Until(at))
			r.with(func() { set.Expire() })
			if err := set.Missing(); errors.Is(err, identity.ErrDenied) != at.Equal(renewed) {
				r.t.Errorf("at %v: %v", at, err)
			}
		}
	})
}

func TestLaggingMember(t *testing.T) {
	bubble(t, func(r *rig) {
		r.put("a", "new", 0)
		w := r.watch("w", "a")
		w.want("new", nil)
		for _, old := range []string{"old", ""} {
			r.with(func() { r.revision = 1 })
			r.put("a", old, 0)
			r.tell("a")
			w.want("new", nil)
			r.wantGet("w", "a", "new", nil)
		}
		r.with(func() { r.revision = 20 })
		time.Sleep(time.Minute)
		w.want("", identity.ErrDenied)
	})
}

func TestOutage(t *testing.T) {
	bubble(t, func(r *rig) {
		r.put("a", "one", time.Hour)
		r.put("b", "one", 0)
		a, b, stopping := r.watch("w", "a"), r.watch("w", "b"), r.watch("w", "b")
		a.want("one", nil)
		r.with(func() { r.down = status.Error(codes.Unavailable, "away") })
		r.tell("a", "b")
		time.Sleep(time.Hour - time.Second)
		a.want("one", nil)
		r.wantGet("w", "a", "one", nil)
		r.wantGet("other", "a", "", identity.ErrUnavailable)
		r.watch("other", "a").want("", identity.ErrUnavailable)
		stopping.end <- identity.ErrUnavailable
		stopping.want("one", nil)
		time.Sleep(time.Second)
		a.want("", identity.ErrNotFound)
		r.wantGet("w", "a", "", identity.ErrUnavailable)
		if r.reads > 500 {
			r.t.Errorf("%d reads in an hour", r.reads)
		}
		r.Store.mu.Lock()
		for f := range r.entries[entryKey{"w", "b", 0}].followers {
			f.caller.until = time.Now()
		}
		r.Store.mu.Unlock()
		b.end <- identity.ErrUnavailable // its last SVID has ended
		b.want("", identity.ErrDenied)
	})
}

func TestOneLease(t *testing.T) {
	bubble(t, func(r *rig) {
		var gets sync.WaitGroup
		for range 5 {
			gets.Go(func() { r.wantGet("w", "database/shop", "lease1", nil) })
		}
		gets.Wait()
		a, b := r.watch("w", "database/shop"), r.watch("w", "database/shop")
		time.Sleep(2*time.Minute - time.Second)
		a.want("lease1", nil)
		time.Sleep(time.Second)
		a.want("lease2", nil)
		b.want("lease2", nil)
		r.wantGet("w", "database/shop", "lease2", nil)
		r.wantGet("other", "database/shop", "lease3", nil)
	})
}

func TestSlowDatabaseIsWaitedFor(t *testing.T) {
	bubble(t, func(r *rig) {
		for _, what := range []string{"first login", "replacement"} {
			ctx, cancel := context.WithTimeout(r.t.Context(), 30*time.Second)
			_, err := r.Get(ctx, as("web"), "database/shop", 0)
			if cancel(); err != nil || r.patience < 20*time.Second {
				r.t.Errorf("the member has %v for the %s: %v", r.patience, what, err)
			}
			time.Sleep(2 * time.Minute)
		}
	})
}

func TestManyAtOneSecret(t *testing.T) {
	bubble(t, func(r *rig) {
		r.put("a", "one", 0)
		var all []*watcher
		for i := range 500 {
			all = append(all, r.watch(fmt.Sprint("w", i), "a"))
		}
		all[0].want("one", nil)
		r.with(func() { r.slow, r.reads = time.Millisecond, 0 })
		r.put("a", "two", 0)
		r.tell("a")
		time.Sleep(time.Second)
		for _, w := range all {
			w.want("two", nil)
		}
		if r.peak > r.total.limit.calls || r.reads != len(all) || r.streams != 1 {
			r.t.Errorf("%d reads, %d at once, %d streams", r.reads, r.peak, r.streams)
		}
	})
}

// A member ends the stream of an agent that watches more than 16,384 names, so the agent refuses the next one itself.
func TestOneSecretTooManyForTheNode(t *testing.T) {
	bubble(t, func(r *rig) {
		if r.total.limit.entries > 16384 {
			r.t.Fatalf("the agent follows up to %d names", r.total.limit.entries)
		}
		r.total.limit.entries = 2
		for _, name := range []string{"a", "b", "c"} {
			r.put(name, "one", 0)
		}
		first := r.watch("w", "a")
		r.watch("x", "b").want("one", nil)
		r.watch("y", "c").want("", nil)
		r.wantGet("y", "c", "", identity.ErrExhausted)
		if names := r.followedNames(); len(names) != 2 {
			r.t.Errorf("it follows %q", names)
		}
		first.want("one", nil)
	})
}

func TestQuota(t *testing.T) {
	bubble(t, func(r *rig) {
		r.perID.entries, r.perID.bytes = 2, 8
		for _, name := range []string{"a", "b", "c"} {
			r.put(name, "one", 0)
			r.wantGet("w", name, "one", nil) // idle ones make room
		}
		r.watch("w", "a").want("one", nil)
		r.put("big", "123456", 0)
		r.wantGet("w", "big", "", identity.ErrExhausted)
		r.watch("w", "b").want("one", nil)
		r.wantGet("w", "c", "", identity.ErrExhausted)
		r.wantGet("other", "c", "one", nil)
	})
}

func TestDeadlineHeedsBothClocks(t *testing.T) {
	early, late := time.Now().Add(-time.Second), time.Now().Add(time.Hour)
	ahead, back := Deadline{wall: early.Round(0), steady: late}, Deadline{wall: late.Round(0), steady: early}
	if !ahead.Passed() || !back.Passed() || !back.moved(late, early).Passed() || At(late).Passed() ||
		At(time.Time{}).Passed() || At(late).Wait() > checkClockEvery || At(late.AddDate(5000, 0, 0)).Passed() {
		t.Error("a deadline goes by the wrong clock")
	}
}

// After NTP has corrected a clock that was ahead, only the monotonic limit could end a value early.
func TestLimitIsMeasuredByTheMembersClock(t *testing.T) {
	bubble(t, func(r *rig) {
		made := time.Now().Add(-45 * time.Minute)
		value := &secretv1.Secret{
			Name: "a", Id: "one", Value: []byte("one"),
			CreatedAt: api.TimeToWire(made), ExpiresAt: api.TimeToWire(made.Add(time.Hour)),
		}
		r.with(func() { r.values["a"] = value })
		r.wantGet("w", "a", "one", nil)
		set := NewSet([]Item{{Selector: Selector{Name: "a"}, Key: "A"}})
		set.Apply(State{Name: "a", Secret: value})
		held := r.entries[entryKey{workload: "w", name: "a"}]
		for who, d := range map[string]Deadline{"agent": held.expires, "consumer": set.expires["a"]} {
			if limit := time.Until(d.steady); limit != time.Hour || d.left() != 15*time.Minute {
				r.t.Errorf("the %s has a limit of %v and %v left, want 1h and 15m", who, limit, d.left())
			}
		}
	})
}

// An SVID that is replaced alone need not be the one that ends last.
func TestAChangedEntryIsAReasonToAskAgain(t *testing.T) {
	bubble(t, func(r *rig) {
		r.put("a", "one", 0)
		updates := make(chan *identity.Update)
		identities := func(ctx context.Context, send func(*identity.Update) error) error {
			for {
				select {
				case u := <-updates:
					send(u)
				case <-ctx.Done():
					return ctx.Err()
				}
			}
		}
		go r.Watch(r.t.Context(), as("w"), identities, Request{Names: []string{"a"}},
			func([]State) error { return nil })
		synctest.Wait()
		r.reads = 0 // one or two so far: the member's first notice may arrive after the first read has begun
		for _, step := range []struct {
			revision uint64
			reads    int
		}{{0, 0}, {0, 0}, {1, 1}, {1, 1}} {
			_, u, _ := r.Identify(r.t.Context(), as("w"))
			u.SVIDs[0].EntryRevision = step.revision
			updates <- u
			synctest.Wait()
			if r.reads != step.reads {
				r.t.Errorf("%d reads with the entry at revision %d, want %d", r.reads, step.revision, step.reads)
			}
		}
	})
}
